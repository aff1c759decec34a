"""Which edits of a job affect the runs that it already has."""

import json

import pytest
from msgspec.structs import replace

from tests.support.machine import NAME
from tocsin_node.core import command as c
from tocsin_node.core.model import ByteLimits
from tocsin_node.core.result import Reason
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


def retried(m, *, old, own, defaults=(), new):
    m.create(payload=json.dumps(old).encode())
    trigger = c.TriggerJob(m.request(), NAME, json.dumps(own).encode(), default_args=defaults)
    name = m.done(trigger).name
    m.fail(name, m.grant(name), retryable=False)
    edit(m, payload=json.dumps(new).encode())
    assert m.done(c.RetryRuns(m.request(), (name,), current_definition=True)) == (None,)
    return name


@pytest.mark.parametrize(
    ("old", "own", "defaults", "new", "expected"),
    [
        ({}, {"id": 7}, (), {"via": "mail"}, {"id": 7, "via": "mail"}),
        ({"via": "a"}, {"id": 7, "via": "a"}, ("via",), {"via": "b"}, {"id": 7, "via": "b"}),
        ({"via": "a"}, {"id": 7, "via": "a"}, (), {"via": "b"}, {"id": 7, "via": "a"}),
        ({"via": "a"}, {"id": 7, "via": "a"}, ("via",), {}, {"id": 7}),
        ({"via": "a"}, {"id": 7}, (), {"via": "b"}, {"id": 7}),
        ({}, [7], (), {"via": "b"}, [7]),
    ],
)
def test_the_current_definition_supplies_the_arguments_that_the_trigger_did_not(
    m, *, old, own, defaults, new, expected
):
    m.done(c.UseSchema(7))
    name = retried(m, old=old, own=own, defaults=defaults, new=new)
    restored = restore(snapshot(m.state))
    assert json.loads(m.state.payload_of(m.state.runs[name])) == expected
    assert restored.runs[name] == m.state.runs[name]
    assert restored.usage.payloads.total == m.state.usage.payloads.total


def test_a_supplied_argument_follows_the_next_edit_too(m):
    m.done(c.UseSchema(7))
    name = retried(m, old={}, own={"id": 7}, new={"via": "a"})
    m.fail(name, m.grant(name), retryable=False)
    edit(m, payload=b'{"via": "b"}')
    m.done(c.RetryRuns(m.request(), (name,), current_definition=True))
    assert json.loads(m.state.runs[name].payload) == {"id": 7, "via": "b"}


def test_supplied_arguments_count_against_the_limit_on_payloads(m):
    m.done(c.UseSchema(7))
    name = retried(m, old={}, own={"id": 7}, new={"via": "a"})
    m.fail(name, m.grant(name), retryable=False)
    edit(m, payload=json.dumps({"via": "b" * 1_000}).encode())
    m.done(c.SetByteLimits(ByteLimits(payloads=1_500)))
    retry = c.RetryRuns(m.request(), (name,), current_definition=True)
    assert m.done(retry) == (Reason.QUOTA_EXCEEDED,)


def test_before_schema_7_a_retry_keeps_the_payload(m):
    m.done(c.UseSchema(6))
    name = retried(m, old={}, own={"id": 7}, new={"via": "a"})
    assert json.loads(m.state.runs[name].payload) == {"id": 7}
