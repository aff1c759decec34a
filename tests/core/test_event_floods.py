"""No flood of events, and no limit of a queue or namespace, hides a job's failure."""

import pytest

from tests.support.bounds import lowered
from tests.support.machine import Machine
from tests.support.subscriptions import JOB, OTHER, SUB, end, subscribe
from tocsin_node.core import command as c
from tocsin_node.core.model import DAY_MS, FINAL_STATES, EventKind, Notify, Overlap, ScopeKind
from tocsin_node.core.result import Applied
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.jobs import put_copy

FAILED, RECOVERED = EventKind.DEAD_LETTER, EventKind.RECOVERED
LOW = {"WAITING_MAX": 2, "OUTBOX_MAX": 2, "FIRSTS_MAX": 6}
MANY = [f"team/job{number}" for number in range(10)]
SCOPES = [(ScopeKind.QUEUE, "default"), (ScopeKind.NAMESPACE, "team")]


@pytest.fixture(autouse=True)
def low_bounds():
    with lowered({f"rules.events.notifications.{name}": low for name, low in LOW.items()}):
        yield


def subscribed(m):
    m.done(c.UseSchema(c.SCHEMA))
    for name in JOB, OTHER, *MANY:
        m.create(name, every_s=0, overlap=Overlap.ALLOW)
    subscribe(m)
    return m


def fail(m, *jobs):
    for job in jobs:
        end(m, job, well=False)


def send_held_back(m):
    for job in list(m.state.withheld):
        m.done(c.SendWithheld(job))


def waiting(m, subscription=SUB):
    return [run for run in m.runs(subscription) if run.state not in FINAL_STATES]


def deliver_all(m):
    """Plays the sender and the leader, and returns the kind and job of each delivered event."""
    delivered = []
    while runs := waiting(m):
        delivered.append((runs[0].event.kind, runs[0].event.job))
        m.succeed(runs[0].name, m.grant(runs[0].name))
        send_held_back(m)
    return delivered


def test_a_flood_of_one_job_leaves_room_for_the_first_failure_of_another(m):
    fail(subscribed(m), *[JOB] * 5, OTHER, OTHER)
    assert restore(snapshot(m.state)).undelivered.subjects == m.state.undelivered.subjects
    assert deliver_all(m) == [(FAILED, JOB), (FAILED, JOB), (FAILED, OTHER)]
    assert m.state.dropped_events[SUB].count == 4


def test_a_job_whose_earlier_failure_was_delivered_has_room_again(m):
    fail(subscribed(m), OTHER)
    deliver_all(m)
    fail(m, *[JOB] * 5, OTHER)
    assert (FAILED, OTHER) in deliver_all(m)


def test_a_flood_of_many_jobs_is_delayed_within_a_bound_and_none_is_hidden(m):
    fail(subscribed(m), *MANY, *MANY)
    send_held_back(m)
    assert len(waiting(m)) == LOW["FIRSTS_MAX"]
    assert deliver_all(m) == [(FAILED, job) for job in MANY]
    assert m.state.dropped_events[SUB].count == len(MANY)


def test_the_last_event_of_a_flapping_job_gives_its_state(m):
    subscribed(m)
    for _ in range(5):
        fail(m, JOB)
        m.done(c.DismissFailures(m.request(), JOB, None, None))
    fail(m, JOB)
    assert len(waiting(m)) == 2
    assert deliver_all(m) == [(FAILED, JOB), (RECOVERED, JOB), (FAILED, JOB)]


def test_the_limit_on_pending_runs_hides_no_failure(m):
    with lowered({"rules.events.notifications.RESERVED": 1}):
        subscribed(m).limits(pending_runs=1)
        fail(m, JOB, JOB, OTHER)
    assert deliver_all(m) == [(FAILED, JOB), (FAILED, OTHER)]


def test_a_full_outbox_and_a_full_home_shard_hide_no_failure(m):
    shard = subscribed(Machine())
    m.done(c.UseSchema(c.SCHEMA))
    notify = Notify((FAILED,), all_namespaces=True)
    original = m.create("admin/all", every_s=0, queue="admin", notify=notify)
    m.limits(jobs=8)
    put_copy(shard.state, original)
    fail(shard, *[JOB] * 5, *MANY)
    while outbox := tuple(shard.state.relay.outbox):
        m.done(c.RelayEvents(1, outbox))
        shard.done(c.ConfirmRelayed(outbox[-1].position))
        send_held_back(shard)
    jobs = [run.event.job for run in waiting(m, original.name)]
    assert jobs == [JOB, JOB, *MANY[:7]]
    assert m.state.dropped_events[original.name].count == 15 - len(jobs)


def limit(m, scope, *, max_held=0, rate_runs=0):
    m.done(c.SetGate(m.request(), *scope, 0, max_held, rate_runs, 1, rate_interval_ms=7 * DAY_MS))


def starts(m, run):
    return isinstance(m.one(c.Grant(run.name, "worker", "instance")), Applied)


@pytest.mark.parametrize("scope", SCOPES)
@pytest.mark.parametrize("limits", [{"max_held": 1}, {"rate_runs": 1}])
def test_one_alert_at_a_time_passes_a_limit_that_other_runs_use_up(m, scope, limits):
    fail(subscribed(m), JOB, OTHER)
    limit(m, scope, **limits)
    m.grant(m.trigger(JOB).name)
    first, second = waiting(m)
    token = m.grant(first.name)
    assert not starts(m, second)
    m.succeed(first.name, token)
    assert not starts(m, m.trigger(JOB))
    assert not starts(m, m.trigger(SUB)), "only an event passes"
    assert starts(m, second)


@pytest.mark.parametrize("scope", SCOPES)
def test_a_rate_that_only_alerts_use_is_exact(m, scope):
    fail(subscribed(m), JOB, OTHER)
    limit(m, scope, rate_runs=1)
    first, second = waiting(m)
    m.succeed(first.name, m.grant(first.name))
    assert not starts(m, second)


def test_a_rate_is_exact_again_once_other_runs_have_stopped_using_it(m):
    limit(subscribed(m), SCOPES[0], rate_runs=1)
    fail(m, JOB)
    m.now_ms += 7 * DAY_MS
    fail(m, OTHER)
    m.now_ms += 8 * DAY_MS
    first, second = waiting(m)
    m.succeed(first.name, m.grant(first.name))
    assert not starts(m, second)
