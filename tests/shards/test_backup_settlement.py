"""Restoring parts that end at different points of a move."""

import itertools
from pathlib import Path

import pytest

from tests.support.shard_machines import Machines
from tocsin_node.core import command as c
from tocsin_node.core import snapshot, transfer
from tocsin_node.core.movement import MoveState, Step
from tocsin_node.core.sharding import ShardState
from tocsin_node.core.transfer import installing, purging
from tocsin_node.raft.storage.snapshot import Snapshot
from tocsin_node.shards.backup.bundle import Part
from tocsin_node.shards.backup.settle import copy_tables, settle
from tocsin_node.shards.backup.survey import BackupInventory
from tocsin_node.shards.copies import editions

MOVED = ("a", "b")
JOBS = {f"{namespace}/j{number}" for namespace in MOVED for number in range(3)}


class History:
    """Moves two namespaces, and keeps each shard's snapshot after each of its steps."""

    def __init__(self, source, target):
        self.machines, self.source, self.target = Machines(3), source, target
        self.points = [[], [], []]
        for namespace in MOVED if source else ():  # at home, they predate the shards
            self.machines.place(namespace, source)
        self.machines.place("other", target)
        self.machines[target].create("other/j")
        for name in sorted(JOBS):
            self.machines[source].create(name)
        self.run = self.machines[source].trigger("a/j0").name
        self.token = self.machines[source].grant(self.run)
        self.machines[source].state.sharding.raise_index(5_000)
        self.machines[source].trigger("b/j0")
        for shard in range(3):
            self.note(shard)

    def note(self, shard):
        self.points[shard].append(snapshot.snapshot(self.machines[shard].state))

    def step(self, shard, command):
        value = self.machines[shard].done(command)
        self.note(shard)
        return value

    def stage(self):
        source, target = self.source, self.target
        epoch = self.step(0, c.BeginMove(MOVED, source, target))
        self.step(source, c.BeginDeparture(epoch, MOVED, target, False))
        self.machines[source].succeed(self.run, self.token)
        self.step(target, c.BeginArrival(epoch, MOVED, source))
        self.step(source, c.AdvanceDeparture(epoch, Step.QUIET, 0))
        self.step(source, c.AdvanceDeparture(epoch, Step.SEALED, 1))
        digest = b""
        pieces = filter(None, transfer.export(self.machines[source].state, MOVED))
        for number, piece in enumerate(pieces):
            digest = transfer.chain(digest, piece)
            self.step(target, c.StagePiece(epoch, number, piece))
        self.step(target, c.VerifyArrival(epoch, digest))
        return epoch

    def finish(self, epoch):
        source, target = self.machines[self.source], self.machines[self.target]
        self.step(self.source, c.AdvanceDeparture(epoch, Step.RELEASED, 1))
        target.now_ms += 1
        sealed = source.state.moves.departure
        times = sealed.seal_time_ms, sealed.quiet_time_ms
        while not self.step(self.target, c.ActivateArrival(epoch, *times)):
            pass
        target.create("a/new")
        self.note(self.target)
        self.step(0, c.ReportMove(epoch, MoveState.MOVED, "", False))
        while source.state.moves.departure.step is not Step.PURGED:
            self.step(self.source, c.AdvanceDeparture(epoch, Step.PURGING, 1))
        self.step(0, c.ReportMove(epoch, MoveState.MOVED, "", True))


def restored(points, without=()):
    """The settlement, and each shard's state as it would start."""
    states = {shard: snapshot.restore(data) for shard, data in points.items()}
    survey = BackupInventory()
    for shard, state in states.items():
        survey.add(Part(shard, None, Snapshot(Path(), state.log_index, 1, 0, b"")), state)
    assert survey.missing() == list(without)
    settlement = survey.settle(without)
    for shard, state in states.items():
        settle(state, settlement)
        if shard:
            copy_tables(state, editions.capture(states[0]), survey.top_index)
        assert state.index <= survey.top_index
    return settlement, {n: snapshot.restore(snapshot.snapshot(s)) for n, s in states.items()}


@pytest.mark.parametrize(("source", "target"), [(0, 1), (1, 0), (1, 2)])
def test_every_mix_of_points_gives_one_complete_copy_or_names_the_loss(source, target, monkeypatch):
    monkeypatch.setattr(installing, "STEP_ROWS", 1)
    monkeypatch.setattr(purging, "STEP_RECORDS", 4)
    history = History(source, target)
    history.finish(history.stage())
    outcomes = set()
    for points in itertools.product(*history.points):
        before = [snapshot.restore(data) for data in points]
        settlement, states = restored(dict(enumerate(points)))
        departure, arrival = before[source].moves.departure, before[target].moves.arrival
        is_deleted = departure and departure.step in (Step.PURGING, Step.PURGED)
        is_lost = is_deleted and (arrival is None or arrival.step == "copying")
        assert list(settlement.lost) == (list(MOVED) if is_lost else [])

        (owner,) = {n for n, s in states.items() for name in MOVED if s.sharding.owns(name)}
        jobs = set(states[owner].jobs) - {"other/j"}
        assert jobs == (set() if is_lost else JOBS | ({"a/new"} & set(before[target].jobs)))
        assert "other/j" in states[target].jobs
        for shard, state in states.items():
            assert {state.sharding.hint(name) or 0 for name in MOVED} == {owner}
            assert shard == owner or not any(transfer.has_data(state, name) for name in MOVED)
            assert shard == owner or not state.leases
            assert not any((state.moves.halted, state.moves.unfinished(), state.transfers.incoming))
            assert state.sharding.index_offset == 0
        outcomes.add("lost" if is_lost else owner)
    assert outcomes == {source, target, "lost"}


def test_a_source_that_resumed_beats_the_copy_that_its_target_had_verified():
    history = History(1, 2)
    history.step(1, c.AbortDeparture(history.stage(), "", True))
    history.machines[1].create("a/later")
    history.note(1)
    _, states = restored({shard: each[-1] for shard, each in enumerate(history.points)})
    assert set(states[1].jobs) == JOBS | {"a/later"}
    assert set(states[2].jobs) == {"other/j"}
    assert [move.state for move in states[0].moves.history.values()] == [MoveState.FAILED]


def test_a_shard_that_is_given_up_loses_only_what_has_no_other_copy():
    history = History(1, 2)
    history.finish(history.stage())
    settlement, states = restored({0: history.points[0][-1], 1: history.points[1][0]}, without=[2])
    assert (settlement.lost, settlement.moved_back) == (["other"], list(MOVED))
    assert set(states[1].jobs) == JOBS
    assert states[0].sharding.owns("other")
    assert {state.sharding.shards[2].state for state in states.values()} == {ShardState.REMOVED}


def test_a_placement_that_only_one_shard_knows_is_kept():
    machines = Machines(2)
    home, other = (snapshot.snapshot(each.state) for each in machines)
    machines.place("new", 1)
    for points in (
        {0: home, 1: snapshot.snapshot(machines[1].state)},
        {0: snapshot.snapshot(machines[0].state), 1: other},
    ):
        settlement, states = restored(points)
        assert not settlement.lost
        assert [state.sharding.owns("new") for state in states.values()] == [False, True]
