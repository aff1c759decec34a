"""Rare states in which an entry raised, or a replica that loaded a snapshot went its own way."""

from tests.support import transfers
from tests.support.bounds import lowered
from tests.support.shard_machines import new_machine
from tocsin_node.core import command as c
from tocsin_node.core import transfer
from tocsin_node.core.model import DAY_MS
from tocsin_node.core.sharding import Phase
from tocsin_node.core.snapshot import restore, snapshot


def test_a_purge_beyond_the_bound_on_eviction_marks_survives_a_snapshot():
    with lowered({"store.retention.NAMESPACES_MAX": 2}):
        m = new_machine()
        m.create("c/job")
        m.state.retention.evicted.update(a=1, b=2)
        transfers.set_phase(m.state, ["c"], 1, Phase.RELEASED)
        transfers.entry(m.state, transfer.purge_step, "c", ["c/job"])
        assert restore(snapshot(m.state)).retention.evicted == {"a": 1, "b": 2, "c": 0}


def test_a_move_carries_an_aged_run_next_to_a_recent_one():
    m = new_machine()
    m.create(keep_runs=5)
    old, recent = m.trigger().name, m.trigger().name
    m.done(c.CancelRuns(m.request(), (old,), ""))
    m.now_ms += 31 * DAY_MS
    m.done(c.CancelRuns(m.request(), (recent,), ""))
    assert list(transfers.move(m.state).finished.pieces()) == [[old, recent]]
