"""Each rule by which a worker chooses a node and a delay. See docs/internals/pacing.md."""

import random
from types import SimpleNamespace

import pytest

from tocsin._transport.link import Link
from tocsin._transport.retry import Again, Failure
from tocsin.worker._link._dial_policy import DialPolicy, Pause, State
from tocsin.worker._link._standbys import Standbys
from tocsin.worker._pace import Pace

VOTERS = "n1", "n2", "n3"
BACK_OFF = 0.5
FIRST_TURN = Pace(interval=2.5, return_after=0, fleet_return=60, membership_index=1)
LATER_TURN = FIRST_TURN._replace(return_after=20)
CROWDED = FIRST_TURN._replace(is_crowded=True)

TIMED_OUT = {"code": "DEADLINE_EXCEEDED"}
SUPERSEDED = {"code": "DEADLINE_EXCEEDED", "superseded": True}
BROKEN = {"code": "UNAVAILABLE"}
REDIRECT = {"code": "UNAVAILABLE", "reason": "NOT_LEADER"}
NO_LEADER = {"code": "UNAVAILABLE", "reason": "NO_LEADER"}
OVERLOADED = {"code": "RESOURCE_EXHAUSTED", "reason": "OVERLOADED"}


@pytest.fixture(autouse=True)
def _longest_jitter(monkeypatch):
    monkeypatch.setattr(random, "uniform", max)


class Worker:
    """Takes a policy through the steps that `Connection` does, with one link to each voter.

    Args:
        lease: the duration of its one lease, and the seconds that are left of it. None is idle.
    """

    def __init__(self, *, pace=None, standbys=(), lease=None):
        self.now = 0.0
        self.pace = pace
        self.links = {node: Link(node, f"{node}:1", None, None) for node in VOTERS}
        self.standbys = Standbys(None, None, None)
        self.standbys._voters = {node: link.address for node, link in self.links.items()}
        self.standbys.nodes = {self.links[node]: node for node in standbys}
        leases = [SimpleNamespace(duration=lease[0], deadline=lease[1])] if lease else []
        self.policy = DialPolicy(
            lambda: self.now,
            self.standbys,
            pace=lambda: self.pace,
            leases=lambda: leases,
            is_idle=lambda: not leases,
        )

    def dial(self, node):
        """Returns the seconds that the node has to answer."""
        self.policy.begin_dial()
        return self.policy.dialled(self.links[node])

    def connect(self, node, term=1):
        self.dial(node)
        return self.policy.welcomed(node, term, is_relayed=False)

    def fail(self, how, *, after=0.0, unanswered=0.0):
        """Ends the latest dial or session, and returns what the policy decides."""
        self.now += after
        policy = self.policy
        failure = Failure(policy.link.node, policy.link.address, **how)
        return SimpleNamespace(
            keeps_channel=policy.keeps_channel(failure),
            gives_up_links=policy.gives_up_links(failure, self.links.values()),
            pause=policy.pause_after(failure, Again(BACK_OFF, True), unanswered=unanswered),
        )

    def fail_dial(self, node, how, *, after=0.0):
        self.dial(node)
        return self.fail(how, after=after)

    def nodes_to_ask(self, *, is_first, leader=None):
        """Every node that the random choice of a standby can yield."""
        links = {self.policy.standby_to_ask(leader, is_first=is_first) for _ in range(100)}
        return {link.node for link in links if link is not None}


def connected(**situation):
    """A worker that has a session with n1, in term 1."""
    worker = Worker(**situation)
    worker.connect("n1")
    return worker


def test_a_worker_starts_once_and_then_alternates_between_connected_and_returning():
    worker = Worker()
    worker.fail_dial("n1", BROKEN)
    assert not worker.policy.begin_dial()
    assert worker.policy.state is State.STARTING

    worker.connect("n1")
    worker.fail(BROKEN)
    assert worker.policy.state is State.CONNECTED
    assert [worker.policy.begin_dial() for _ in range(2)] == [True, False]
    assert worker.policy.state is State.RETURNING

    worker.connect("n2", term=2)
    assert worker.policy.state is State.CONNECTED


# Before the first session


def test_a_starting_worker_backs_off_from_its_second_slow_dial():
    worker = Worker()
    assert worker.fail_dial("n1", TIMED_OUT, after=3).pause == Pause(BACK_OFF)
    pauses = [worker.fail_dial("n1", TIMED_OUT, after=3).pause for _ in range(5)]
    assert pauses == [Pause(seconds, awaits_turn=True) for seconds in (4, 9, 16, 25, 30)]
    assert worker.dial("n1") == 10


@pytest.mark.parametrize(("how", "after"), [(BROKEN, 0.9), (NO_LEADER, 3), (SUPERSEDED, 3)])
def test_a_starting_worker_does_not_back_off_after_a_quick_failure_or_an_answer(how, after):
    worker = Worker()
    assert {worker.fail_dial("n1", how, after=after).pause for _ in range(5)} == {Pause(BACK_OFF)}


def test_a_worker_searches_for_a_leader_only_after_its_first_session():
    assert not Worker().policy.may_search()
    assert connected().policy.may_search()


# Calls


@pytest.mark.parametrize(
    ("situation", "seconds"),
    [
        ({"standbys": ["n2", "n3"]}, 3),
        ({"standbys": ["n2", "n3"], "pace": CROWDED}, 3 + 60 / 4),
        ({"standbys": ["n2", "n3"], "pace": CROWDED, "lease": (30, 8)}, 8 / 2),
        ({"standbys": ["n2", "n3"], "lease": (19, 19)}, BACK_OFF),
        ({"standbys": ["n2"]}, BACK_OFF),
    ],
)
def test_a_worker_with_standbys_on_a_majority_waits_for_a_call_if_leases_allow(situation, seconds):
    assert connected(**situation).fail(TIMED_OUT).pause == Pause(seconds)


@pytest.mark.parametrize(("how", "seconds"), [(NO_LEADER, 3), (REDIRECT, BACK_OFF)])
def test_it_waits_for_a_call_again_only_during_an_election(how, seconds):
    worker = connected(standbys=VOTERS)
    worker.fail(BROKEN)
    assert worker.fail_dial("n2", how, after=3).pause == Pause(seconds)


@pytest.mark.parametrize(("term", "interrupts"), [(1, False), (2, True)])
def test_only_a_call_of_a_later_term_ends_a_session_but_both_are_kept(term, interrupts):
    worker = connected(standbys=VOTERS)
    assert worker.policy.called(worker.links["n2"], term) == interrupts
    assert worker.policy.is_outdated(term - 1)
    assert not worker.policy.is_outdated(term)
    assert worker.policy.take_call() is worker.links["n2"]
    assert not worker.policy.is_called()


@pytest.mark.parametrize(("caller", "interrupts"), [("n2", False), ("n3", True)])
def test_a_call_ends_a_dial_only_if_that_is_on_another_connection(caller, interrupts):
    worker = connected(standbys=VOTERS)
    worker.dial("n2")
    assert worker.policy.called(worker.links[caller], 2) == interrupts


def test_a_call_is_dropped_with_its_standby():
    worker = connected(standbys=VOTERS)
    worker.policy.called(worker.links["n2"], 2)
    del worker.standbys.nodes[worker.links["n2"]]
    assert worker.policy.take_call() is None


# Searching for the leader


@pytest.mark.parametrize(
    ("situation", "is_patient"),
    [
        ({"standbys": VOTERS}, True),
        ({"standbys": ["n1", "n2"]}, False),
        ({"pace": LATER_TURN}, True),
        ({"pace": FIRST_TURN}, False),
        ({"standbys": VOTERS, "pace": LATER_TURN, "lease": (20, 20)}, True),
        ({"standbys": VOTERS, "pace": LATER_TURN, "lease": (19, 19)}, False),
    ],
)
def test_a_worker_with_all_standbys_or_a_later_turn_waits_instead_of_searching(
    situation, is_patient
):
    worker = connected(**situation)
    assert worker.dial("n2") == (10 if is_patient else 3)
    assert worker.policy.may_search() != is_patient


@pytest.mark.parametrize(("standbys", "trusts"), [(["n2", "n3"], True), (["n2"], False)])
def test_a_called_worker_needs_no_search_if_it_has_standbys_on_a_majority(standbys, trusts):
    worker = connected(standbys=standbys)
    assert not worker.policy.trusts_call()
    worker.policy.called(worker.links["n2"], 2)
    assert worker.policy.trusts_call() == trusts


def test_after_two_slow_dials_a_worker_with_the_first_turn_waits_longer_until_its_next_session():
    worker = connected(pace=FIRST_TURN)
    worker.fail(BROKEN, after=60)
    waits = []
    for node in VOTERS:
        waits.append(worker.dial(node))
        worker.fail(TIMED_OUT, after=3)
    assert waits == [3, 3, 10]
    worker.connect("n2", term=2)
    assert worker.dial("n2") == 3


def test_an_uncalled_worker_asks_a_node_other_than_the_leader_that_it_left():
    worker = connected(standbys=VOTERS)
    worker.fail(BROKEN)
    assert worker.nodes_to_ask(is_first=True) == {"n2", "n3"}


def test_it_does_not_ask_the_silent_leader_that_it_left_before():
    worker = connected(standbys=VOTERS)
    worker.fail(TIMED_OUT)
    worker.connect("n2", term=2)
    worker.fail(BROKEN)
    assert worker.nodes_to_ask(is_first=True) == {"n3"}


def test_the_connection_to_that_leader_gets_one_short_dial():
    worker = connected(standbys=VOTERS, pace=FIRST_TURN)
    worker.fail(TIMED_OUT)
    worker.connect("n2", term=2)
    worker.fail(BROKEN)
    assert worker.dial("n3") == 10
    assert worker.dial("n1") == 3
    assert not worker.fail(TIMED_OUT).keeps_channel


def test_standbys_on_a_minority_get_only_the_first_dial():
    worker = connected(standbys=["n2"])
    worker.fail(BROKEN)
    assert worker.nodes_to_ask(is_first=True) == {"n2"}
    assert worker.nodes_to_ask(is_first=False) == set()


def test_a_worker_that_has_heard_of_the_next_leader_asks_no_standby():
    worker = connected(standbys=VOTERS)
    worker.fail(REDIRECT)
    assert worker.nodes_to_ask(is_first=True, leader="n2") == set()


def test_a_node_that_has_timed_out_is_not_asked_again():
    worker = connected(standbys=VOTERS)
    worker.fail(BROKEN)
    worker.fail_dial("n2", TIMED_OUT)
    worker.fail_dial("n3", NO_LEADER)
    assert worker.nodes_to_ask(is_first=False) == {"n1"}


# Keeping and replacing connections


def test_a_paced_worker_keeps_a_connection_after_a_redirect_or_a_first_timeout():
    worker = connected(pace=FIRST_TURN)
    assert not worker.fail(TIMED_OUT).keeps_channel
    failures = REDIRECT, TIMED_OUT, TIMED_OUT, NO_LEADER
    kept = [worker.fail_dial("n2", how).keeps_channel for how in failures]
    assert kept == [True, True, False, False]


@pytest.mark.parametrize("situation", [{}, {"pace": FIRST_TURN, "lease": (19, 19)}])
def test_a_small_fleet_or_a_short_lease_keeps_no_connection_that_timed_out(situation):
    assert not connected(**situation).fail_dial("n2", TIMED_OUT).keeps_channel


@pytest.mark.parametrize(("lease", "expected"), [(None, [False, True]), ((30, 19), [True])])
def test_a_worker_gives_up_open_connections_that_keep_timing_out(lease, expected):
    worker = connected(standbys=VOTERS, lease=lease)
    assert not worker.fail(TIMED_OUT).gives_up_links
    nodes = ["n2", "n3"][: len(expected)]
    assert [worker.fail_dial(node, TIMED_OUT).gives_up_links for node in nodes] == expected
    assert worker.nodes_to_ask(is_first=True) == set()


def test_a_connection_in_doubt_gets_half_of_the_lease_that_is_left():
    worker = connected(standbys=VOTERS, lease=(30, 8))
    worker.fail(TIMED_OUT)
    assert worker.dial("n2") == 4


@pytest.mark.parametrize(("leader", "is_replaced"), [("n1", True), ("n2", False)])
def test_a_silent_standby_is_replaced_if_its_node_still_leads(leader, is_replaced):
    worker = connected(standbys=VOTERS)
    worker.fail(TIMED_OUT)
    worker.dial("n2")
    stalled = worker.policy.welcomed(leader, 1, is_relayed=leader != "n2")
    assert stalled == ({worker.links["n1"]} if is_replaced else set())


# Turns and pauses


def test_an_idle_worker_waits_for_its_turn_and_again_after_four_dials():
    worker = connected(pace=LATER_TURN)
    turn = Pause(20, awaits_turn=True)
    assert worker.fail(BROKEN).pause == turn
    pauses = [worker.fail_dial("n2", TIMED_OUT).pause for _ in range(4)]
    assert pauses == [Pause(BACK_OFF)] * 3 + [turn]


def test_a_worker_with_a_lease_has_no_turn_to_wait_for():
    assert connected(pace=LATER_TURN, lease=(30, 30)).fail(TIMED_OUT).pause == Pause(BACK_OFF)


def test_the_time_without_an_answer_counts_toward_the_turn():
    pause = connected(pace=LATER_TURN).fail(BROKEN, unanswered=15).pause
    assert pause == Pause(5, awaits_turn=True)


def test_a_worker_that_ends_its_own_session_dials_at_once():
    worker = connected(pace=LATER_TURN)
    worker.policy.skip_turn()
    assert worker.fail(TIMED_OUT).pause == Pause(BACK_OFF)


def test_an_overloaded_leader_sets_the_pause_itself():
    assert connected(pace=LATER_TURN).fail(OVERLOADED).pause == Pause(BACK_OFF)


def test_a_worker_redials_quickly_for_two_seconds_after_a_session():
    worker = connected()
    assert worker.fail(BROKEN, after=60).pause == Pause(0.2)
    assert worker.fail_dial("n2", NO_LEADER, after=1.9).pause == Pause(0.2)
    assert worker.fail_dial("n2", NO_LEADER, after=0.2).pause == Pause(BACK_OFF)


# Leaving a session


@pytest.mark.parametrize(
    ("situation", "limit"),
    [
        ({}, 3),
        ({"pace": LATER_TURN}, 3 + 20),
        ({"pace": LATER_TURN, "lease": (30, 30)}, 3),
        ({"pace": CROWDED, "standbys": VOTERS, "lease": (30, 16)}, 8),
        ({"pace": CROWDED, "standbys": VOTERS, "lease": (30, 15)}, 3),
        ({"pace": CROWDED, "standbys": ["n1", "n2"]}, 3),
    ],
)
def test_a_worker_bears_silence_for_longer_before_its_turn_or_in_a_crowd(situation, limit):
    policy = connected(**situation).policy
    assert not policy.is_too_silent(limit - 0.1)
    assert policy.is_too_silent(limit + 0.1)


def relayed(**situation):
    """A worker whose load balancer has led its session to n2, while n1 leads."""
    worker = Worker(standbys=VOTERS, **situation)
    worker.standbys._planned_max = 3
    worker.dial("n2")
    worker.policy.welcomed("n1", 1, is_relayed=True)
    return worker


def test_a_relayed_session_moves_to_the_leaders_standby_once_in_a_term():
    worker = relayed(pace=FIRST_TURN)
    assert worker.policy.take_shortcut(worker.links["n2"])
    assert worker.policy.take_call() is worker.links["n1"]
    assert not worker.policy.take_shortcut(worker.links["n2"])


@pytest.mark.parametrize(
    "situation",
    [{"pace": FIRST_TURN, "lease": (30, 30)}, {"pace": FIRST_TURN._replace(ready_in=5)}],
)
def test_it_stays_while_it_has_work_or_expects_some(situation):
    worker = relayed(**situation)
    assert not worker.policy.take_shortcut(worker.links["n2"])
