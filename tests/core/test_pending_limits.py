"""Snoozes and undelivered notifications leave the limit on pending runs to other work."""

import pytest

from tests.core.test_success_events import BAD, GOOD, subscribed
from tests.support.machine import Machine
from tests.support.subscriptions import JOB, SUB, end
from tocsin_node.core import command as c
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.model import AttemptOutcome, Overlap, RunState
from tocsin_node.core.result import Applied, Reason
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.snapshot import restore, snapshot


def cluster_limit(m):
    m.limits(pending_runs=8)


def namespace_quota(m):
    m.apply(c.EnableAuth())
    policy = NamespacePolicy("team", ("default",), max_pending_runs=8)
    m.done(c.ApplyAccess(m.request(), namespaces=(policy,)))


limited = pytest.mark.parametrize("limit", [cluster_limit, namespace_quota])


def snoozing(limit, schema):
    m = Machine()
    m.done(c.UseSchema(schema))
    limit(m)
    m.create(JOB, overlap=Overlap.ALLOW)
    for _ in range(20):
        m.due(name=JOB)
        name = m.runs(JOB)[-1].name
        if isinstance(granted := m.one(c.Grant(name, "w", "w")), Applied):
            token = granted.value.last_token
            m.done(c.Complete(name, token, AttemptOutcome.FAILED, snooze_ms=1_000))
        m.state = restore(snapshot(m.state))
    return m


@limited
def test_at_the_limit_a_snoozing_jobs_later_times_share_one_unstarted_run(limit):
    m = snoozing(limit, 10)
    *snoozed, last = m.runs(JOB)
    assert [(run.is_snoozed, run.covers_count) for run in snoozed] == [(True, 1)] * 7
    assert (last.state, last.covers_count) == (RunState.PENDING, 13)
    m.succeed(snoozed[0].name, m.grant(snoozed[0].name))
    assert m.grant(last.name)
    assert len(snoozing(limit, 9).runs(JOB)) == 20


@limited
@pytest.mark.parametrize("well", [True, False])
def test_undelivered_events_take_no_room_from_triggers_or_schedules(limit, well):
    m = subscribed()
    limit(m)
    for _ in range(12):
        end(m, well=well)
    m.state = restore(snapshot(m.state))
    for _ in range(8):
        m.trigger(JOB)
    assert m.refused(c.TriggerJob(m.request(), JOB, None)) is Reason.QUOTA_EXCEEDED
    assert capacity.firing_room(m.state) > 0


def test_failed_deliveries_of_successes_are_evicted_before_other_events():
    m = subscribed()
    m.limits(runs_per_job=3)
    for well in False, True, False, True, True, True:
        end(m, well=well)
        name = m.runs(SUB)[-1].name
        m.fail(name, m.grant(name), retryable=False)
    assert [run.event.kind for run in m.runs(SUB)] == [BAD, BAD, GOOD]


def test_snoozed_runs_that_are_withheld_do_not_stop_the_next_teams_schedule():
    m = snoozing(namespace_quota, 10)
    for policy in NamespacePolicy("team"), m.state.access.policy("team"):
        m.done(c.ApplyAccess(m.request(), namespaces=(policy,)))
    m.due(name=JOB)
    first, *_, last = m.runs(JOB)
    assert m.refused(c.Grant(first.name, "w", "w")) is Reason.BLOCKED
    assert m.grant(last.name)
