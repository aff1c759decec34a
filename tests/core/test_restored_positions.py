"""A restore moves the log index to about 2**51, so a trigger's position needs more than 64 bits."""

import pytest

from tests.support.machine import NAME, T0, Machine
from tocsin_node.core import command as c
from tocsin_node.core.machine import apply_entry
from tocsin_node.core.model import AttemptOutcome, Overlap, Param
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.schemas import FLOOR
from tocsin_node.core.snapshot import capture, restore_chunks
from tocsin_node.core.store import places
from tocsin_node.core.store.lines import rank_of
from tocsin_node.raft.storage.backup import ENTRIES_PER_SECOND

RESTORED_INDEX = T0 // 1_000 * ENTRIES_PER_SECOND
IN_ORDER = {
    "overlap": Overlap.IN_ORDER,
    "params": (Param("account", default="a"),),
    "concurrency_key": "k-{{param.account}}",
    "max_concurrent_per_key": 1,
}


@pytest.fixture(params=[FLOOR, c.SCHEMA])
def m(request):
    machine = Machine()
    machine.limits()
    machine.done(c.UseSchema(request.param))
    return machine


def skip_to(m, index):
    apply_entry(m.state, index, m.now_ms, ())


def restored(m):
    return restore_chunks(list(capture(m.state).chunks()))


@pytest.mark.parametrize("index", [RESTORED_INDEX, 2**44 - 2, 2**45 - 2])
def test_triggers_keep_their_order_through_a_snapshot(m, index):
    """Their names sort the other way. The last two indexes are just before a carry."""
    version = m.create(every_s=0, **IN_ORDER).version
    ids = iter("zyxwvuts")

    def trigger_two():
        triggers = [c.TriggerJob(m.request(next(ids)), NAME, None, version=version) for _ in "ab"]
        return [result.value.name for result in m.apply(*triggers)]

    names = trigger_two()
    skip_to(m, index)
    names += [*trigger_two(), *trigger_two(), *trigger_two()]
    for state in m.state, restored(m):
        assert [run.name for run in sorted(state.runs.values(), key=rank_of)] == names


def test_undone_work_keeps_the_place_of_its_run(m):
    job = m.create(**IN_ORDER)
    skip_to(m, RESTORED_INDEX)
    m.now_ms += 10_000
    m.done(m.fire())
    (run,) = m.state.runs.values()
    token = m.done(c.Grant(run.name, "w", "w")).last_token
    m.done(c.Complete(run.name, token, AttemptOutcome.FAILED, retryable=False))

    state = restored(m)
    (entry,) = undone.entries(state, NAME)
    assert rank_of(places.restored(state, job, run, entry)) == rank_of(run)
