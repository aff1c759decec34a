"""The window of open turns, and how a crowd of offers shares it."""

from collections import deque

import pytest

from tocsin_node.leader.dispatch.crowd import DENSE_TURNS_MAX, Crowd
from tocsin_node.leader.dispatch.window import FORGOTTEN_MS, SIZE_MIN, Window


def serve(count, *, cost_ms, delay_ms=10, is_dead=lambda worker: False):
    """Models a leader that needs `cost_ms` per answer. Returns the total time and longest wait."""
    window = Window(600)
    waiting = deque(range(count))
    answers = deque()
    now_ms = free_ms = longest_ms = 0
    while waiting or answers:
        now_ms += 5
        while answers and answers[0][0] <= now_ms:
            window.end(answers.popleft()[1], now_ms)
        window.expire(now_ms)
        for _ in range(min(window.room(), len(waiting))):
            worker = waiting.popleft()
            window.begin(worker, now_ms)
            if not is_dead(worker):
                free_ms = max(free_ms, now_ms + delay_ms) + cost_ms
                answers.append((free_ms, worker))
                longest_ms = max(longest_ms, free_ms - now_ms)
    return now_ms, longest_ms


@pytest.mark.parametrize("cost_ms", [1, 5, 15, 30])
@pytest.mark.parametrize("delay_ms", [10, 100])
def test_the_leader_stays_busy_and_answers_come_before_runs_are_released(cost_ms, delay_ms):
    total_ms, longest_ms = serve(1_000, cost_ms=cost_ms, delay_ms=delay_ms)
    assert total_ms < 1_000 * cost_ms + 5 * delay_ms
    assert longest_ms < 2_000


def test_answers_that_are_all_overdue_still_limit_the_turns():
    _, longest_ms = serve(1_000, cost_ms=20, delay_ms=600)
    assert longest_ms < 2_000


@pytest.mark.parametrize("alive_of_ten", [3, 5, 9])
def test_dead_workers_cost_no_more_time_than_live_ones(alive_of_ten):
    total_ms, _ = serve(2_000, cost_ms=1, is_dead=lambda worker: worker % 10 >= alive_of_ten)
    assert total_ms <= serve(2_000, cost_ms=1)[0]


def test_turns_that_are_never_answered_make_room_and_are_forgotten():
    window = Window(600)
    for worker in range(SIZE_MIN):
        window.begin(worker, 0)
    window.expire(400)
    assert window.room() == 0
    window.expire(600)
    assert window.room() == SIZE_MIN
    window.expire(FORGOTTEN_MS)
    assert window.is_empty()


def crowd_of(count):
    crowd = Crowd(dict.fromkeys(range(count)))
    crowd.is_active = True
    return crowd


def serve_until_paused(crowd, workers_per_offer=1, due_runs=500):
    served = []
    while crowd.has_turns():
        offers = crowd.next_offers(due_runs)
        for offer in offers * workers_per_offer:
            crowd.begin_turn(offer, 0)
        crowd.end_pass(offers)
        served += offers
    return served


def test_a_large_team_takes_one_turn_which_lasts_until_an_acknowledgement():
    crowd = crowd_of(500)
    first = serve_until_paused(crowd, workers_per_offer=100)
    assert first == list(range(SIZE_MIN))
    for offer in first:
        crowd.heard(offer, 10)
    assert serve_until_paused(crowd) == first
    for offer in first:
        crowd.end_turn(offer, 20)
    assert serve_until_paused(crowd) == list(range(SIZE_MIN, 2 * SIZE_MIN))


def test_urgent_offers_bypass_a_full_window_but_not_without_limit():
    crowd = crowd_of(500)
    serve_until_paused(crowd)
    crowd.urgent.update(dict.fromkeys(range(300, 500)))
    assert serve_until_paused(crowd) == list(range(300, 300 + SIZE_MIN))


@pytest.mark.parametrize(("runs_per_offer", "open_turns"), [(1, 240), (30, DENSE_TURNS_MAX)])
def test_fast_answers_widen_the_window_only_for_offers_with_few_runs(runs_per_offer, open_turns):
    crowd = crowd_of(500)
    for offer in range(240):
        crowd.begin_turn(offer, 0)
        crowd.end_turn(offer, 0)
    assert len(serve_until_paused(crowd, due_runs=500 * runs_per_offer)) == open_turns
