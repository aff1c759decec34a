"""Which edits of a job affect the runs that it already has."""

import pytest
from msgspec.structs import replace

from tests.support.machine import NAME
from tocsin_node.core import command as c
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.planning import planner


def edit(m, **changes):
    job = m.state.jobs[NAME]
    seen = m.request(), NAME, job.uid, job.version, job.mark_time_ms
    settled = planner.settle(job, m.now_ms)
    if changes.pop("paused", False):
        return m.done(c.PauseJob(*seen, "", *settled))
    return m.done(c.UpdateJob(*seen, replace(job.spec, **changes), *settled))


def test_a_waiting_run_still_covers_occurrences_after_the_description_changes(m):
    m.done(c.UseSchema(5))
    m.create()
    m.due()
    edit(m, description="nightly report")
    m.due()
    assert [run.covers_count for run in m.runs()] == [2]


@pytest.mark.parametrize(
    ("changes", "checkpoint"),
    [
        ({"paused": True}, b"row 900"),
        ({"description": "nightly report"}, b"row 900"),
        ({"catchup_limit": 5}, b"row 900"),
        ({"handler": "other"}, b""),
        ({"payload": b"other"}, b""),
    ],
)
def test_a_retry_discards_the_checkpoint_only_if_the_work_changed(m, changes, checkpoint):
    m.done(c.UseSchema(5))
    m.create(payload=b"{}")
    name = m.trigger().name
    token = m.grant(name)
    m.done(c.SaveCheckpoint(name, token, b"row 900"))
    m.fail(name, token, retryable=False)
    job = edit(m, **changes)
    m.done(c.RetryRuns(m.request(), (name,), current_definition=True))
    for state in (m.state, restore(snapshot(m.state))):
        assert (state.runs[name].version, state.runs[name].checkpoint) == (job.version, checkpoint)
        assert state.usage.checkpoint_bytes == len(checkpoint)
