"""A seeded part of `python -m tests.fuzz`. A failure prints the command that replays it."""

import random

import pytest

from tests.fuzz import history, interruptions
from tests.fuzz.log import Observer
from tests.fuzz.search import Search, shrink
from tests.support.bounds import report
from tocsin_node.core.command import SCHEMA

pytestmark = pytest.mark.slow


def test_no_entry_raises_until_every_bound_and_command_is_reached():
    """A new command needs an action in this folder. A new bound may need one, or a lower value."""
    search = Search(0)
    for _ in range(1_000):
        search.play_next()
        if not search.unreached():
            break
    print(report(search.observer.crossed))
    assert search.unreached() == []


@pytest.mark.parametrize("first", [0, 25, 50, 75])
def test_swarm_histories_pass(first):
    search = Search(0)
    for seed in range(first, first + 25):
        search.play_swarm(seed)
    assert search.observer.reach.pairs
    assert search.observer.reach.edits


@pytest.mark.slow
def test_parents_whose_parts_run_one_at_a_time_all_end():
    Search(0).play_swarm(942578)


@pytest.mark.parametrize("history", [1908, 2433, 3115])
def test_runs_behind_a_held_key_end_once_its_holder_is_retried(history):
    Search(0).play_swarm(history)


@pytest.mark.parametrize("operation", interruptions.OPERATIONS)
def test_an_interrupted_operation_ends(operation):
    cases = list(interruptions.cases((SCHEMA - 1, SCHEMA), [operation]))
    assert max(case.step for case in cases) >= 2, "the operation must take several steps"
    for case in random.Random(0).sample(cases, 8):
        interruptions.play(interruptions.Case.parse(str(case)), Observer())


def test_a_printed_history_replays_exactly(capsys):
    work = tuple((name, 1) for name in ("apply_file", "trigger", "tick", "lead", "drain"))
    found, logs = history.History(1, work + history.random_steps(random.Random(1), 100)), []
    for each in found, history.History.parse(str(found)):
        history.play(each, Observer(verbose=True))
        logs.append(capsys.readouterr().out)
    assert "Grant(" in logs[0]
    assert logs[0] == logs[1]


def test_a_failing_history_shrinks_to_the_steps_that_matter():
    found = history.History.parse("1,define:1,tick:2,unknown:3,work:4,tick:5")
    assert str(shrink(found, "KeyError in shrink > play > take")) == "1,unknown:3"


def test_a_released_run_that_a_delayed_trigger_relies_on_can_start_after_the_pause():
    Search(0).play_swarm(1909)


def test_a_passed_parent_and_two_runs_of_one_line_do_not_wait_for_each_other():
    Search(0).play_swarm(5288)


@pytest.mark.parametrize("number", [19780, 32075])
def test_the_advice_for_an_overtaken_run_gets_it_done(number):
    Search(0).play_swarm(number)


def test_a_run_may_fail_in_the_entry_that_enables_the_list_of_undone_work():
    Search(0).play_swarm(19940)


def test_replicas_agree_on_a_pending_run_that_a_repair_retries_with_its_old_definition():
    Search(0).play_swarm(900396)


def test_a_repaired_run_is_no_longer_counted_once_a_trigger_replaces_its_input():
    Search(0).play_swarm(7300105)
