"""Reports of a snooze that are repeated, out of range, or followed by a release or a retry."""

import pytest

from tests.core.test_reschedule import delayed
from tests.support.machine import Machine
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import DAY_MS, AttemptOutcome
from tocsin_node.core.store.baselines import assigned_ms
from tocsin_node.service.workers._reports import _command_of


@pytest.mark.parametrize("withdrawn", [False, True])
def test_a_repeat_counts_once_and_a_release_keeps_the_run_active(withdrawn):
    m = Machine()
    m.done(c.UseSchema(9))
    name = delayed(m, 0)
    token = m.done(c.Grant(name, "w", "w")).last_token
    report = c.Complete(name, token, AttemptOutcome.FAILED, snooze_ms=1_000)
    assert m.done(report) == m.done(report)
    m.now_ms += 1_000
    token = m.done(c.Grant(name, "w", "w")).last_token
    run = m.done(c.Release(name, token, "why", withdrawn))
    assert (run.state, run.attempt_count, run.stage.snoozes.count) == ("RETRY_WAIT", 0, 1)


def snooze_after(m, name, work_ms):
    token = m.done(c.Grant(name, "w", "w")).last_token
    m.now_ms += work_ms
    run = m.done(c.Complete(name, token, AttemptOutcome.FAILED, snooze_ms=1_000))
    m.now_ms += 1_000
    return run


@pytest.mark.parametrize(("schema", "late_ms"), [(12, 60_000), (13, 0)])
def test_snoozes_after_a_manual_retry_do_not_move_its_first_assignment(schema, late_ms):
    m = Machine()
    m.done(c.UseSchema(schema))
    name = delayed(m, 0)
    snooze_after(m, name, 60_000)
    m.done(c.CancelRuns(m.request(), (name,), ""))
    m.done(c.RetryRuns(m.request(), (name,)))
    m.now_ms += 5_000
    first_ms = m.now_ms
    for _ in range(6):
        run = snooze_after(m, name, 60_000)
    assert (assigned_ms(run), len(run.attempts)) == (first_ms + late_ms, 4)


@pytest.mark.parametrize(("seconds", "delay_ms"), [(0, 1_000), (-9, 1_000), (2**60, 31 * DAY_MS)])
def test_the_leader_limits_the_delay_of_any_worker(seconds, delay_ms):
    item = worker_pb2.Completions.Item(error={"kind": "x"}, snooze={"seconds": seconds})
    assert _command_of(item, may_withdraw=False).snooze_ms == delay_ms
