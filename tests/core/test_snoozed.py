"""Reports of a snooze that are repeated, out of range, or followed by a release."""

import pytest

from tests.core.test_reschedule import delayed
from tests.support.machine import Machine
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import DAY_MS, AttemptOutcome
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


@pytest.mark.parametrize(("seconds", "delay_ms"), [(0, 1_000), (-9, 1_000), (2**60, 31 * DAY_MS)])
def test_the_leader_limits_the_delay_of_any_worker(seconds, delay_ms):
    item = worker_pb2.Completions.Item(error={"kind": "x"}, snooze={"seconds": seconds})
    assert _command_of(item, may_withdraw=False).snooze_ms == delay_ms
