"""Runs that are triggered for later, and uncounted drains, in the state machine."""

import pytest

from tests.support.machine import NAME
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.core.model import Overlap, RetryPolicy, RunState
from tocsin_node.core.result import Reason


def restore(m):
    m.state = snapshot.restore(snapshot.snapshot(m.state))


def test_a_waiting_run_survives_a_snapshot_and_skips_no_occurrence(m):
    m.done(c.UseSchema(6))
    m.create(overlap=Overlap.SKIP)
    later = m.done(c.TriggerJob(m.request(), NAME, None, delay_ms=15_000))
    restore(m)
    m.due()
    assert m.refused(c.Grant(later.name, "w1", "w1")) is Reason.NOT_DUE
    assert len(m.runs()) == 2
    scheduled = m.runs()[1].name
    m.succeed(scheduled, m.grant(scheduled))
    m.due()
    assert m.ledger() == [("RUN", 1, ""), ("SKIPPED", 1, "")]
    m.succeed(later.name, m.grant(later.name))


def test_a_drain_leaves_the_attempts_and_the_backoff_for_real_failures(m):
    m.done(c.UseSchema(6))
    m.create(every_s=0, uncounted_drains=3, retry=RetryPolicy(2, 1_000, 10_000, 60_000))
    name = m.trigger().name
    drained = m.fail(name, m.grant(name), "draining")
    assert (drained.state, drained.ready_time_ms) == (RunState.RETRY_WAIT, m.now_ms)
    restore(m)
    assert 900 <= m.fail(name, m.grant(name)).ready_time_ms - m.now_ms <= 1_100
    m.now_ms += 1_100
    assert m.fail(name, m.grant(name)).reason == "Boom: 3 of 3 attempts used"


@pytest.mark.parametrize(
    ("marks", "cancelled", "kinds"),
    [
        ([True], False, ["draining", "draining"]),
        ([], False, [""]),
        ([True, False], False, [""]),
        ([True], True, [""]),
    ],
)
def test_the_expiry_of_a_marked_lease_counts_as_a_drain(m, marks, cancelled, kinds):
    m.done(c.UseSchema(9))
    m.create(every_s=0, uncounted_drains=1, retry=RetryPolicy(1, 1_000, 2_000, 60_000))
    name = m.trigger().name
    for _ in kinds:
        token = m.grant(name)
        for mark in marks:
            m.done(c.LeaseUsed(name, token, 0, mark))
        if cancelled:
            m.done(c.CancelRuns(m.request(), (name,), "no"))
        restore(m)
        run = m.done(c.Expire(name, token))
    assert [each.error_kind for each in run.attempts] == kinds
    assert run.state is (RunState.CANCELLED if cancelled else RunState.FAILED)


@pytest.mark.parametrize(
    ("schema", "changes", "attempts"),
    [
        (7, {}, 3),
        (6, {}, 1),
        (7, {"uncounted_drains": 0}, 1),
        (7, {"handler": "h"}, 1),
        (7, {"retry": RetryPolicy(1, 1_000, 2_000, 60_000, ("evicted",))}, 1),
    ],
)
def test_the_eviction_of_a_pod_counts_as_a_drain(m, schema, changes, attempts):
    m.done(c.UseSchema(schema))
    once = RetryPolicy(1, 1_000, 2_000, 60_000)
    m.create(every_s=0, **{"handler": "kubernetes", "uncounted_drains": 2, "retry": once} | changes)
    name = m.trigger().name
    states = [m.fail(name, m.grant(name), "evicted").state for _ in range(attempts)]
    assert states == [RunState.RETRY_WAIT] * (attempts - 1) + [RunState.FAILED]
