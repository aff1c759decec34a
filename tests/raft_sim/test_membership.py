"""A scripted history for each membership rule, played with the rule and without it."""

import contextlib
from dataclasses import replace

import pytest

from tests.raft_sim import cluster as cluster_module
from tests.raft_sim.cluster import OPTIONS, simulated
from tests.raft_sim.damage import Damage
from tests.raft_sim.membership import play
from tocsin_node.raft._configuration_log import ConfigurationLog
from tocsin_node.raft._core import RaftCore
from tocsin_node.raft._membership import MembershipChanges
from tocsin_node.raft._rejoin import Rejoin
from tocsin_node.raft.engine import Engine
from tocsin_node.raft.errors import RaftError, StartRefused
from tocsin_node.raft.members import Members

A, B, C, D, E, F = (f"n{number}" for number in range(1, 7))
# Only a script starts an election.
SCRIPTED = replace(
    OPTIONS,
    can_grow=True,
    election_timeout_ms=(500_000, 600_000),
    cut_off_timeout_ms=400_000,
    snapshot_every_entries=10,
)


class Script:
    def __init__(self, cluster):
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.writes = 0
        self.deliver()

    def engine(self, node):
        return self.nodes[node].engine

    def voters(self, node):
        return self.engine(node).members.voters

    def wait(self, seconds=0.5):
        self.cluster.world.run_for(seconds)

    def deliver(self, allowed=lambda source, target, message: True):
        self.cluster.network.filter = lambda source, target, message: (
            message["type"] != "pre_vote" and allowed(source, target, message)
        )

    def only(self, *nodes):
        self.deliver(lambda source, target, _: {source, target} <= set(nodes))

    def log_reaches(self, *nodes, since=lambda: True):
        """The other nodes still receive heartbeats, pings and vote requests."""
        self.deliver(lambda _, to, message: to in nodes or not (message.get("entries") and since()))

    def stand(self, node):
        core = self.engine(node)._parts.core
        core._SyncObj__raftElectionDeadline = 0
        core._SyncObj__transferInProgress = True
        core._hooks.on_progress()
        self.wait()

    def call(self, node, work):
        """Returns the result or the error."""
        outcome = []

        async def run():
            try:
                outcome.append(await work)
            except RaftError as error:
                outcome.append(error)

        self.nodes[node].spawn(run())
        self.cluster.until(lambda: outcome)
        return outcome[0]

    def write(self, leader, count=1):
        for _ in range(count):
            self.writes += 1
            self.call(leader, self.engine(leader).propose(b"%d" % self.writes, timeout=0.5))

    def add(self, leader, node):
        addresses = {"raft": self.cluster.addresses[node]}
        return self.call(
            leader, self.engine(leader)._parts.membership.add(node, addresses, timeout=0.5)
        )

    def join(self, leader, node):
        assert self.add(leader, node) is None
        self.cluster.join(node)
        self.wait(1.5)

    def remove(self, leader, node):
        return self.call(leader, self.engine(leader)._parts.membership.remove(node, timeout=0.5))

    def crash(self, node):
        self.cluster.crash(self.nodes[node], power=True)

    def restart(self, node):
        self.crash(node)
        self.cluster.start(node)
        self.wait()


@contextlib.contextmanager
def led_by_a(size, **options):
    with simulated(size, "script", spares=2, options=SCRIPTED, **options) as cluster:
        script = Script(cluster)
        cluster.start()
        script.wait()
        script.stand(A)
        try:
            yield script
        finally:
            assert not cluster.checker.violations, cluster.checker.violations[0]


def change_before_the_term_has_committed():
    with led_by_a(4) as s:
        s.log_reaches(E, since=lambda: E in s.voters(A))
        s.join(A, E)
        assert E in s.voters(E)
        s.log_reaches()
        s.stand(B)
        s.log_reaches(C)
        s.cluster.network.cut(B, A)
        s.cluster.network.cut(C, A)
        s.remove(B, A)
        s.only(A, D, E)
        s.stand(A)
        assert s.nodes[A].leads


def two_changes_at_once():
    with led_by_a(3) as s:
        s.log_reaches()
        s.remove(A, C)
        s.cluster.network.tell_removed = lambda source, target: None
        s.remove(A, B)
        s.only(B, C)
        s.stand(B)
        assert s.nodes[B].leads


def removal_is_overwritten():
    with led_by_a(3) as s:
        s.log_reaches()
        s.remove(A, C)
        assert s.voters(A) == (A, B)
        s.only(B, C)
        s.stand(B)
        s.deliver()
        s.wait()
        s.crash(B)
        s.stand(A)
        assert s.nodes[A].leads, "no leader"


def founder_restarts_after_growing():
    with led_by_a(1) as s:
        s.join(A, B)
        s.only()
        s.restart(A)
        s.stand(A)
        assert not s.nodes[A].leads


def change_arrives_in_a_snapshot():
    with led_by_a(4) as s:
        s.only(A, B, D)
        s.remove(A, D)
        s.write(A, 40)
        s.deliver()
        s.wait(2)
        s.crash(A)
        s.stand(C)
        assert s.nodes[C].leads, "no leader"


def snapshot_before_an_uncommitted_change():
    with led_by_a(5) as s:
        s.log_reaches(C, D, E)
        s.write(A, 10)
        s.wait()
        s.log_reaches()
        s.remove(A, E)
        s.log_reaches(B)
        s.wait()
        assert s.engine(B)._parts.snapshots.newest
        s.crash(A)
        s.restart(B)
        s.deliver()
        s.stand(C)
        assert s.voters(B) == (A, B, C, D, E)


@contextlib.contextmanager
def promoted_unknowingly():
    with led_by_a(3) as s:
        s.log_reaches(B, C, since=lambda: D in s.voters(A))
        s.join(A, D)
        assert (s.voters(B), s.voters(D)) == ((A, B, C, D), (A, B, C))
        s.crash(A)
        s.deliver()
        yield s


def promotion_commits_without_the_learner():
    with promoted_unknowingly() as s:
        s.stand(B)
        assert s.nodes[B].leads, "no leader"


def learner_times_out():
    with promoted_unknowingly() as s:
        s.stand(D)
        assert s.engine(B).term == 1, "a learner stood"


def new_term_could_reach_only_the_learner():
    with led_by_a(3) as s:
        s.log_reaches(since=lambda: D in s.voters(A))
        s.join(A, D)
        assert (s.voters(A), s.voters(D)) == ((A, B, C, D), (A, B, C))
        s.log_reaches(D)
        s.crash(A)
        s.stand(B)
        assert s.engine(B)._parts.core.is_leader()
        s.crash(B)
        s.cluster.start(A)
        s.deliver()
        s.wait()
        for node in C, D, A:
            s.stand(node)
        assert s.cluster.leader(), "no leader"


def vote_from_a_learner():
    with led_by_a(3) as s:
        s.add(A, D)
        s.wait()
        s.only(A, C)
        s.write(A)
        s.stand(B)
        core = s.engine(B)._parts.core
        vote = {"type": "response_vote", "term": core.current_term()}
        s.nodes[B].process.arrive(core.receive, core.members[D], vote)
        s.wait()
        assert not core.is_leader()


def leader_is_unknown_to_a_voter():
    with led_by_a(3) as s:
        s.log_reaches(B, D)
        s.join(A, D)
        assert D not in s.engine(C).members
        s.crash(A)
        s.deliver()
        s.stand(D)
        assert s.nodes[D].leads, "no leader"


def leader_is_removed():
    with led_by_a(3) as s:
        s.log_reaches(B, since=lambda: A not in s.voters(A))
        successor = s.remove(A, A).leader_id
        s.deliver()
        s.wait()
        assert s.remove(successor, A) is None
        s.wait()
        assert not s.nodes[A].in_service


def removal_could_reach_only_its_subject():
    with led_by_a(4) as s:
        s.log_reaches(D)
        s.remove(A, D)
        s.crash(A)
        s.deliver()
        s.stand(D)
        s.stand(B)
        assert s.nodes[B].leads, "no leader"


def sole_voter_has_a_learner():
    with led_by_a(1, sync_delay_s=0.03) as s:
        assert s.add(A, B) is None
        s.write(A, 10)


def learner_is_ahead_of_the_leaders_disk():
    with led_by_a(3) as s:
        s.deliver(lambda source, target, message: message["type"] != "admit")
        s.join(A, D)
        s.engine(A)._parts.journal.flush = lambda: None
        s.write(A)
        s.deliver()
        s.wait()
        core = s.engine(A)._parts.core
        assert D in s.voters(A)
        assert core.match_index(core.members[D]) <= core._journal.durable_index, "counted early"


def promoted_node_is_wiped():
    with led_by_a(1) as s:
        s.join(A, B)
        s.join(A, C)
        s.only(A, C)
        s.write(A)
        s.only(B, C)
        s.cluster.wipe(s.nodes[C])
        s.crash(A)
        s.restart(B)
        s.cluster.join(C)
        s.wait()
        s.stand(B)
        assert not s.nodes[B].leads
        assert s.voters(B) == (A, B, C)


def member_is_added_during_an_admission():
    with led_by_a(5) as s:
        s.deliver(lambda source, _, message: (source, message["type"]) != (D, "pong"))
        s.cluster.network.cut(E, F)
        s.cluster.wipe(s.nodes[E])
        s.restart(E)
        s.join(A, F)
        s.deliver()
        s.wait(1)
        assert not s.engine(E).has_vote, "admitted without meeting every member"
        s.cluster.network.heal()
        s.cluster.until(s.cluster.converged)


def sole_founder_loses_its_disk():
    with led_by_a(1) as s:
        s.join(A, B)
        s.join(A, C)
        s.cluster.wipe(s.nodes[A])
        s.cluster.network.split([A])
        s.stand(B)
        s.nodes[A].flag = None
        with contextlib.suppress(StartRefused):
            s.restart(A)
            s.stand(A)
        s.nodes[A].flag = "rejoin"
        s.cluster.network.heal()
        s.restart(A)
        s.cluster.until(s.cluster.converged)


# Each replacement receives the original function first.


def nothing(*_, **__):
    return False


def always(*_):
    return True


async def no_handover(*_):
    pass


def load_only_at_start(load, log, snapshot):
    if not log._members.listeners:
        load(log, snapshot)


def learner_does_not_vote(original, core, node, kind):
    is_learner = core.members.own.id not in core.members.voters
    return (is_learner and kind == "request_vote") or original(core, node, kind)


def unknown_is_ignored(original, core, node, kind):
    return node.id not in core.members or original(core, node, kind)


def send_to_former_members(append, core, configuration):
    peers, index = core.members.peers, append(core, configuration)
    for peer in peers:
        core._send_entries(peer, {"term": core.current_term(), "commit_index": core.commit_index()})
    return index


def uncapped_match(original, core, node, message):
    held = core.rejoin.match_index(node)
    original(core, node, message)
    core._SyncObj__raftMatchIndex[node] = held


def stand_when_asked(_, core):
    return core._SyncObj__transferInProgress


# history, what is replaced, the replacement, and the failure that follows
RULES = [
    (
        change_before_the_term_has_committed,
        MembershipChanges,
        "_may_propose",
        always,
        "completeness",
    ),
    (two_changes_at_once, MembershipChanges, "_may_propose", always, "completeness"),
    (removal_is_overwritten, ConfigurationLog, "_drop_truncated", nothing, "no leader"),
    (founder_restarts_after_growing, ConfigurationLog, "load", nothing, "durable on"),
    (change_arrives_in_a_snapshot, ConfigurationLog, "load", load_only_at_start, "no leader"),
    (
        snapshot_before_an_uncommitted_change,
        ConfigurationLog,
        "at",
        lambda _, log, index: log._latest(),
        "is not removed",
    ),
    (
        promotion_commits_without_the_learner,
        RaftCore,
        "_is_from_outsider",
        learner_does_not_vote,
        "no leader",
    ),
    (learner_times_out, RaftCore, "_SyncObj__connectedToAnyone", stand_when_asked, "learner stood"),
    (new_term_could_reach_only_the_learner, RaftCore, "_may_send_to", always, "no leader"),
    (vote_from_a_learner, RaftCore, "_is_from_outsider", nothing, "completeness"),
    (leader_is_unknown_to_a_voter, RaftCore, "_is_from_outsider", unknown_is_ignored, "no leader"),
    (
        leader_is_unknown_to_a_voter,
        Members,
        "is_removed",
        lambda _, members, node: node not in members,
        "is not removed",
    ),
    (leader_is_removed, MembershipChanges, "_hand_over_if_removed", no_handover, "durable on"),
    (
        removal_could_reach_only_its_subject,
        RaftCore,
        "append_configuration",
        send_to_former_members,
        "no leader",
    ),
    (
        sole_voter_has_a_learner,
        Engine,
        "_awaits_own_sync",
        lambda waits, engine: not engine.members.peers and waits(engine),
        "durable on",
    ),
    (
        learner_is_ahead_of_the_leaders_disk,
        RaftCore,
        "_on_votes_again",
        uncapped_match,
        "counted early",
    ),
    (promoted_node_is_wiped, cluster_module, "check_start", nothing, "completeness"),
    (
        member_is_added_during_an_admission,
        Rejoin,
        "_restart_admissions",
        nothing,
        "admitted without",
    ),
    (sole_founder_loses_its_disk, cluster_module, "check_start", nothing, "election safety"),
]


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule[0].__name__)
def test_a_history_fails_only_without_its_rule(rule, monkeypatch):
    history, owner, name, replacement, failure = rule
    history()
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args, **kw: replacement(original, *args, **kw))
    with pytest.raises(AssertionError, match=failure):
        history()


def test_a_change_that_endangers_the_quorum_is_refused_with_the_reason():
    with led_by_a(3) as s:
        s.crash(C)
        refusal = s.remove(A, B)
        assert refusal.reason == "QUORUM_AT_RISK"
        assert f"remove {C}" in str(refusal)
        s.join(A, D)
        assert f"start or remove {C}" in s.engine(A).membership.waiting_for(D)
        assert s.add(A, E).reason == "CHANGE_IN_PROGRESS"
        assert s.remove(A, C) is None
        s.cluster.until(s.cluster.converged)
        assert s.voters(B) == (A, B, D)
        assert (s.remove(A, C), s.add(A, D)) == (None, None)
        assert s.add(A, C).reason == "MEMBER_CONFLICT"
        s.restart(C)
        assert not s.nodes[C].in_service


def test_only_a_snapshot_after_a_change_holds_the_members():
    with led_by_a(1) as s:
        assert s.remove(A, A).reason == "QUORUM_AT_RISK"
        s.write(A, 12)
        s.wait()
        assert s.engine(A)._parts.snapshots.newest.configuration is None
        assert not s.engine(A)._parts.folder.downgrade_forbidden
        s.join(A, B)
        s.write(A, 12)
        s.wait()
        newest = s.engine(A)._parts.snapshots.newest
        assert newest.configuration.voters == (A, B)
        assert all(s.engine(node)._parts.folder.downgrade_forbidden for node in (A, B))
        assert s.call(A, s.engine(A).backup(newest.path.with_name("backup"))).configuration is None


def test_the_rollback_of_an_added_node_is_detected():
    with led_by_a(1) as s:
        s.join(A, B)
        s.join(A, C)
        damage = Damage(s.cluster, s.nodes[C], s.cluster.rng_of("damage"))
        damage.take_copy()
        s.write(A, 3)
        s.wait()
        s.crash(C)
        damage.rollback()
        s.cluster.until(s.cluster.converged)
        assert ("rejoin", C) in [event[1:] for event in s.cluster.trace]


@pytest.mark.parametrize("first", [0, 10, 20])
def test_random_histories(first):
    changes = 0
    for seed in range(first, first + 10):
        violations, counts = play(seed)
        assert violations == [], f"seed {seed}"
        changes += counts["changes"]
    assert changes >= 20
