"""Who gets the start and the end of a problem while labels change, and what events then hold."""

import pytest
from msgspec.structs import replace

from tests.core.test_subscription_options import events_of, subscribe
from tests.support.subscriptions import JOB, end, told
from tests.support.timeline import FOREVER, HOUR, Timeline
from tocsin_node.core import command as c
from tocsin_node.core.model import DEFAULT_EVENTS, Event, EventKind, Notify, Overlap
from tocsin_node.core.relay import Relayed
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.relay import Relay
from tocsin_node.planning import planner

PAY, SHOP = (("owner", "pay"),), (("owner", "shop"),)
DEAD, RECOVERED = EventKind.DEAD_LETTER, EventKind.RECOVERED


@pytest.fixture(autouse=True)
def _job(m):
    m.done(c.UseSchema(11))
    m.create(JOB, every_s=0, labels=PAY)


def edit(m, name=JOB, **changes):
    job = m.state.jobs[name]
    seen, spec = (name, job.uid, job.version, job.mark_time_ms), replace(job.spec, **changes)
    m.done(c.UpdateJob(m.request(), *seen, spec, *planner.settle(job, m.now_ms)))


def test_a_job_needs_every_label(m):
    events = (DEAD, RECOVERED, EventKind.SUCCEEDED)
    subscribe(m, events=events, labels=PAY)
    subscribe(m, "team/pages", events, labels=(*PAY, ("severity", "page")))
    end(m, well=False)
    end(m, well=True)
    assert (told(m), told(m, "team/pages")) == (list(events), [])


@pytest.mark.parametrize("after_failures", [0, 1])
def test_a_recovery_reaches_the_earlier_owner_once(m, after_failures):
    subscribe(m, labels=PAY, after_failures=after_failures)
    subscribe(m, "team/shop", labels=SHOP, after_failures=after_failures)
    end(m, well=False)
    edit(m, labels=SHOP)
    m.state = restore(snapshot(m.state))
    for well in (False, True, False, True):
        end(m, well=well)
    assert told(m) == [DEAD, RECOVERED]
    assert told(m, "team/shop") == [DEAD, RECOVERED] * 2
    assert not m.state.witnesses


def test_an_alert_is_cleared_for_a_subscription_that_was_narrowed(m):
    subscribe(m)
    edit(m, must_succeed_within_ms=1_000)
    m.now_ms += 2_000
    m.done(c.RaiseAlert(JOB, m.state.jobs[JOB].uid))
    edit(m, "team/pager", notify=Notify(DEFAULT_EVENTS, labels=SHOP))
    end(m, well=False)
    end(m, well=True)
    assert told(m) == [EventKind.ALERT_RAISED, EventKind.ALERT_CLEARED]


def test_a_failing_key_recovers_for_its_earlier_owner(m):
    def send():
        return m.done(c.TriggerJob(m.request(), JOB, None, key="k")).name

    subscribe(m, labels=PAY)
    subscribe(m, "team/shop", labels=SHOP)
    edit(m, overlap=Overlap.PER_KEY)
    run = send()
    for number in range(5):
        m.fail(run, m.grant(run))
        run = send()
        if number == 3:
            edit(m, labels=())
    end(m, well=False)
    m.succeed(run, m.grant(run))
    assert (told(m), told(m, "team/shop")) == ([DEAD, RECOVERED], [])


def test_an_incident_lasts_until_its_job_is_unblocked_whoever_owns_it():
    t = Timeline()
    t.subscribe("default/pay", labels=PAY, include_labels=True)
    t.subscribe("default/shop", labels=SHOP)
    t.job("default/a", does=FOREVER, labels=PAY)
    run = t.send("default/a")
    t.until(5 * HOUR)
    assert (len(t.incidents("default/pay")), t.events("default/shop")) == (1, [])
    edit(t, "default/a", labels=SHOP)
    t.fail_over()
    t.until(6 * HOUR)
    t.cancel(run)
    t.until(7 * HOUR)
    for name, labels in ("default/pay", PAY), ("default/shop", ()):
        assert t.events(name)[1:] == [("unblocked", 6 * HOUR)]
        assert [event.labels for event in t.heard[name]] == [labels] * 2


def test_a_success_of_the_old_definition_does_not_hide_an_edit(m):
    subscribe(m)
    token = m.grant(run := m.trigger(JOB).name)
    edit(m, payload=b"new")
    edit_ms = m.now_ms
    m.now_ms += 1_000
    m.succeed(run, token)
    end(m, well=False)
    assert m.runs("team/pager")[0].event.job_change_time_ms == edit_ms


def test_long_descriptions_make_more_summaries_and_lose_no_event(m):
    subscribe(m, summary_ms=60_000, include_labels=True)
    edit(m, description="d" * 1_000)
    for _ in range(50):
        end(m, well=False)
    assert [len(events_of(run)) for run in m.runs("team/pager")] == [20, 20, 10]


def test_long_descriptions_make_smaller_batches_for_the_home_shard():
    relay, event = Relay(), Event(EventKind.SUCCEEDED, JOB, 1, "", 1, 1, description="d" * 1_000)
    for number in range(1_000):
        relay.append(Relayed((1, number), "admin/all", 1, event))
    assert len(relay.batch(100)) == 50
