"""The steps of a move, applied by hand to the state machines of three shards."""

import pytest

from tests.support.shard_machines import Machines
from tocsin_node.core import command as c
from tocsin_node.core import snapshot, transfer
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.model import After, WideKind
from tocsin_node.core.movement import ExclusiveKind, MoveState, Step
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.definitions import bulk
from tocsin_node.core.rules.sharding import exclusive
from tocsin_node.core.sharding import Placement, ShardState
from tocsin_node.core.store.moves import HISTORY_MAX

KINDS = [kind for kind in ExclusiveKind if kind is not ExclusiveKind.MOVE]


class Move:
    """Takes the steps of one move. `sent` has each with the machine that applied it."""

    def __init__(self, shards, source, target, namespaces=("a",)):
        self.home, self.source, self.target = shards[0], shards[source], shards[target]
        self.namespaces, self.source_id, self.sent = namespaces, source, []
        self.epoch = self.home.done(c.BeginMove(namespaces, source, target))
        self.send(self.source, c.BeginDeparture(self.epoch, namespaces, target))
        self.send(self.target, c.BeginArrival(self.epoch, namespaces, source))

    def send(self, machine, command):
        self.sent.append((machine, command))
        return machine.done(command)

    def step(self, step):
        return c.AdvanceDeparture(self.epoch, step, self.source.state.moves.departure.tries)

    def advance(self, *steps):
        for step in steps:
            self.send(self.source, self.step(step))
        return self

    def copy(self):
        self.advance(Step.QUIET, Step.SEALED)
        digest = b""
        pieces = filter(None, transfer.export(self.source.state, self.namespaces))
        for number, piece in enumerate(pieces):
            self.send(self.target, c.StagePiece(self.epoch, number, piece))
            digest = transfer.chain(digest, piece)
        self.send(self.target, c.VerifyArrival(self.epoch, digest))
        return self

    def activation(self):
        departure = self.source.state.moves.departure
        return c.ActivateArrival(self.epoch, departure.seal_time_ms, departure.quiet_time_ms)

    def finish(self):
        self.advance(Step.RELEASED)
        self.target.now_ms = self.source.now_ms + 1
        while not self.send(self.target, self.activation()):
            pass
        while self.source.state.moves.departure.step is not Step.PURGED:
            self.advance(Step.PURGING)
        self.send(self.home, c.ReportMove(self.epoch, MoveState.MOVED, "", True))
        return self.advance(Step.ENDED)

    def abort(self):
        self.send(self.source, c.AbortDeparture(self.epoch, "no"))
        self.send(self.target, c.DiscardArrival(self.epoch, self.source_id))
        self.send(self.home, c.ReportMove(self.epoch, MoveState.FAILED, "no", True))
        return self.advance(Step.ENDED)


@pytest.fixture
def shards():
    machines = Machines()
    machines.place("a", 1)
    machines[1].create("a/job")
    return machines


def owners(shards, namespace="a"):
    return [number for number, each in enumerate(shards) if each.state.sharding.owns(namespace)]


def test_a_move_hands_over_the_data_and_leaves_a_forwarding_note(shards):
    move = Move(shards, 1, 2).copy().finish()
    assert owners(shards) == [2]
    assert list(shards[2].state.jobs) == ["a/job"]
    assert not transfer.has_data(shards[1].state, "a")
    assert shards[0].state.sharding.directory["a"] == Placement("a", 2, move.epoch)
    assert shards[1].one(c.TriggerJob(shards[1].request(), "a/job", None)).detail["shard"] == "2"


def test_a_seal_needs_the_end_of_leases_and_bulk_operations(shards):
    source = shards[1]
    run = source.trigger("a/job").name
    token = source.grant(run)
    move = Move(shards, 1, 2).advance(Step.QUIET)
    assert source.refused(move.step(Step.SEALED)) is Reason.BLOCKED
    source.succeed(run, token)
    operation = bulk.begin(source.state, WideKind.CALENDAR, "a/holidays", total=1)
    assert source.refused(move.step(Step.SEALED)) is Reason.BLOCKED
    source.done(c.EndWide(operation.id))
    move.advance(Step.SEALED)
    assert source.refused(c.TriggerJob(source.request(), "a/job", None)) is Reason.NAMESPACE_MOVING


def test_below_schema_7_a_seal_is_refused_for_a_tie_that_was_made_during_the_move(shards):
    shards[1].state.schema = 6
    shards.place("b", 1)
    move = Move(shards, 1, 2).advance(Step.QUIET)
    shards[1].create("b/job", every_s=0, after=(After("a/job"),))
    refused = shards[1].one(move.step(Step.SEALED))
    assert refused.reason is Reason.SHARDS_TIED
    assert "namespace b" in refused.message


def test_home_refuses_a_move_that_would_split_overlapping_fence_prefixes(shards):
    shards.place("b", 1)
    for name in "a", "b":
        shards[0].state.access.put(NamespacePolicy(name, fence_prefixes=("db/",)))
    assert shards[0].refused(c.BeginMove(("a",), 1, 2)) is Reason.STALE_PLAN
    shards[0].done(c.BeginMove(("a", "b"), 1, 2))


def test_the_first_of_release_and_abort_in_the_log_of_the_source_wins(shards):
    move = Move(shards, 1, 2).copy()
    release = move.step(Step.RELEASED)
    move.abort()
    assert shards[1].refused(release) is Reason.STALE_PLAN
    assert owners(shards) == [1]
    move = Move(shards, 1, 2).copy().advance(Step.RELEASED)
    assert shards[1].refused(c.AbortDeparture(move.epoch, "late")) is Reason.SHARD_REFUSED
    assert owners(shards) == []


def test_the_target_waits_until_its_time_has_passed_the_seal(shards):
    shards[1].now_ms += 5_000
    move = Move(shards, 1, 2).copy().advance(Step.RELEASED)
    shards[2].now_ms = shards[1].now_ms
    assert shards[2].refused(move.activation()) is Reason.NOT_DUE


def test_tokens_uids_and_etags_rise_on_a_target_with_a_shorter_log(shards):
    for _ in range(50):
        shards[1].apply()
    run = shards[1].trigger("a/job").name
    shards[1].succeed(run, token := shards[1].grant(run))
    Move(shards, 1, 2).copy().finish()
    shards[2].requests = 100
    assert shards[2].create("a/new").uid > token
    assert shards[2].grant(shards[2].trigger("a/job").name) > token


def test_late_steps_of_earlier_moves_change_nothing(shards):
    adoption = c.AdoptNamespace("a", shards[0].state.sharding.directory["a"].epoch)
    earlier = [(shards[1], adoption)]
    for source, target, end in (1, 2, Move.abort), (1, 2, Move.finish), (2, 1, Move.finish):
        earlier += end(Move(shards, source, target).copy()).sent
    for is_moving in False, True:
        if is_moving:
            Move(shards, 1, 2).copy()
        for machine, command in earlier:
            machine.apply()
            before = list(snapshot.capture(machine.state).chunks())[1:]
            machine.one(command)
            assert list(snapshot.capture(machine.state).chunks())[1:] == before, command


def test_a_step_of_an_earlier_try_is_refused(shards):
    move = Move(shards, 1, 2)
    quiet = move.step(Step.QUIET)
    move.advance(Step.QUIET, Step.WAITING)
    assert shards[1].refused(quiet) is Reason.STALE_PLAN


def test_an_abort_that_overtakes_the_start_is_final_on_the_target(shards):
    shards[2].done(c.DiscardArrival(50, 1))
    assert shards[2].refused(c.BeginArrival(50, ("a",), 1)) is Reason.STALE_PLAN


def test_a_namespace_without_a_placement_is_not_placed_elsewhere_while_it_moves(shards):
    move = Move(shards, 0, 1, ("new",))
    assert shards[0].done(c.PlaceNamespace("new", 2)).shard == 0
    move.copy().finish()
    assert owners(shards, "new") == [1]


def test_a_move_needs_the_owner_as_its_source_and_another_active_shard(shards):
    home = shards[0]
    home.done(c.AddShard(3, 30))
    assert home.refused(c.BeginMove(("a",), 2, 0)) is Reason.STALE_PLAN
    assert home.refused(c.BeginMove(("a",), 1, 1)) is Reason.SHARD_REFUSED
    assert home.refused(c.BeginMove(("a",), 1, 3)) is Reason.SHARD_REFUSED
    home.done(c.SetShardState(3, ShardState.REMOVED))
    assert home.refused(c.BeginMove(("a",), 1, 3)) is Reason.SHARD_NOT_FOUND
    _, second = home.apply(c.PlaceNamespace("b", 1), c.BeginMove(("b",), 1, 2))
    assert second.reason is Reason.STALE_PLAN  # it would share the placement's epoch


def test_the_history_is_bounded(shards):
    home = shards[0]
    for _ in range(HISTORY_MAX + 2):
        epoch = home.done(c.BeginMove(("a",), 1, 2))
        home.done(c.ReportMove(epoch, MoveState.ABORTED, "", True))
    history = snapshot.restore(snapshot.snapshot(home.state)).moves.history
    assert (len(history), max(history)) == (HISTORY_MAX, epoch)


@pytest.mark.parametrize("kind", KINDS)
def test_moves_and_other_operations_exclude_each_other(shards, kind):
    home = shards[0]
    home.done(c.BeginExclusive(kind, "one", 1_000))
    assert home.one(c.BeginExclusive(kind, "one", 1_000)).repeated
    for command in c.BeginMove(("a",), 1, 2), *(c.BeginExclusive(k, "two", 1) for k in KINDS):
        assert kind in home.one(command).message
    assert home.done(c.EndExclusive(kind, "two")) is False
    assert home.done(c.EndExclusive(kind, "one")) is True
    move = Move(shards, 1, 2)
    home.now_ms += 2 * exclusive.TIMEOUT_MS_MAX  # a move never lapses
    for command in c.BeginExclusive(kind, "one", 1_000), c.BeginMove(("b",), 0, 2):
        assert f"move {move.epoch} is in progress" in home.one(command).message
        assert "tocsin shard abort" in home.one(command).message
    move.abort()
    home.done(c.BeginExclusive(kind, "one", 1_000))


def test_a_backup_holds_back_placements_until_its_timeout(shards):
    home = shards[0]
    home.done(c.BeginExclusive(ExclusiveKind.BACKUP, "one", 1_000))
    assert home.refused(c.PlaceNamespace("b", 1)) is Reason.NAMESPACE_MOVING
    home.now_ms += 1_000
    home.done(c.PlaceNamespace("b", 1))
    assert home.done(c.EndExclusive(ExclusiveKind.BACKUP, "one")) is False
