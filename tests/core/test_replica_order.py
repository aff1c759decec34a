"""Reads and restores must not change what a replica decides later."""

import random

import pytest

from tests.support.machine import NAME, T0, Machine
from tocsin_node.core import command as c
from tocsin_node.core.model import Overlap, utc_name
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store import sorted_ints
from tocsin_node.planning import backfill


class Pair(Machine):
    """After `fork`, every entry is also applied to a replica that was restored from a snapshot."""

    other = None

    def fork(self):
        self.other = Machine()
        self.other.state = restore(snapshot(self.state))

    def apply(self, *commands):
        results = super().apply(*commands)
        if self.other is not None:
            self.other.now_ms = self.now_ms
            self.other.apply(*commands)
            assert snapshot(self.other.state) == snapshot(self.state)
        return results

    def requeue(self, names):
        self.done(c.CancelRuns(self.request(), tuple(names), ""))
        assert set(self.done(c.RetryRuns(self.request(), tuple(names)))) == {None}


def occurrence(number):
    return f"{NAME}/{utc_name(T0 + 10_000 * number)}"


@pytest.mark.parametrize("schema", [6, 7])
def test_a_read_with_a_later_clock_changes_no_decision(schema):
    m = Pair()
    m.done(c.UseSchema(schema))
    m.create(overlap=Overlap.SKIP)
    m.done(c.TriggerJob(m.request(), NAME, None, delay_ms=12_000))
    m.fork()
    assert m.other.state.run_indexes[NAME].queued(T0 + 60_000) == 1
    m.due()
    assert m.ledger() == [("RUN", 1, "")]


@pytest.mark.parametrize("seed", range(3))
def test_delayed_runs_are_counted_for_any_time_in_any_order(seed, monkeypatch):
    print("seed", seed)
    monkeypatch.setattr(sorted_ints, "CHUNK_SIZE", 2)
    rng, counted, times = random.Random(seed), sorted_ints.SortedInts(), []
    for _ in range(1_000):
        if times and rng.random() < 0.48:
            counted.remove(times.pop(rng.randrange(len(times))))
        else:
            times.append(rng.randrange(15))
            counted.add(times[-1])
        now_ms = rng.randrange(-1, 16)
        assert counted.count_above(now_ms) == sum(due_ms > now_ms for due_ms in times)


@pytest.mark.parametrize("schema", [6, 7])
def test_a_restored_replica_cancels_a_backfill_in_the_same_order(schema):
    """With 6, the replicas' indexes differ before the cluster switches."""
    m = Pair()
    m.done(c.UseSchema(schema))
    job = m.create(keep_runs=1)
    m.due(40)
    key = m.request()
    change = m.done(c.BeginBackfill(key, NAME, job.uid, T0 + 1, T0 + 40_000, 3, 4, key.id))
    m.done(backfill.piece(m.state, change, 3))
    m.requeue([f"{occurrence(1)}~{key.id}"])
    m.fork()
    m.done(c.UseSchema(7))
    m.done(c.EndBackfill(m.request(), change.id, cancelled=True))
    assert [run.name for run in m.runs() if "~" in run.name] == [f"{occurrence(3)}~{key.id}"]


@pytest.mark.parametrize("schema", [6, 7])
def test_a_restored_replica_picks_the_same_covering_run(schema):
    m = Pair()
    m.done(c.UseSchema(schema))
    m.create(overlap=Overlap.ALLOW, keep_runs=1_000)
    for _ in range(103):
        m.due()
    m.requeue([occurrence(number) for number in range(1, 101)])
    m.limits(pending_runs=103)
    m.fork()
    m.done(c.UseSchema(7))
    m.due()
    assert m.ledger()[-1] == ("COALESCED", 1, occurrence(103))
