"""pausing.md: a hold holds timers, and `resume --skip` cancels none."""

import pytest

from tests.support.earlier_pauses import pause_except_triggers
from tests.support.recovery_site import at, running
from tocsin import Job, RetryPolicy
from tocsin_node.leader.dispatch import placement


@pytest.fixture
def site():
    with running() as found:
        found.serve()
        found.job("remind", overlap_policy="ALLOW")
        yield found


def states(site):
    return {run.key: str(run.state) for run in site.client.list_runs("default/remind")}


def hold_by_hand(site):
    site("job pause remind")


def hold_by_failures(site):
    once = RetryPolicy(max_attempts=1)
    site.job("remind", overlap_policy="ALLOW", retry_policy=once, pause_after_failures=1)
    site.client.trigger("remind", payload=Job.json(fail=True), key="bad")
    site.advance(1)


@pytest.mark.parametrize("hold", [hold_by_hand, hold_by_failures])
def test_a_hold_holds_timers_whenever_they_were_set(site, hold):
    site.client.trigger("remind", key="before", at=at(1))
    hold(site)
    site.calls.clear()
    site.client.trigger("remind", key="during", at=at(1))
    site.client.trigger("remind", delay="1m")
    site.advance(at(2))
    assert (site.calls, site.client.get_job("remind").held_run_count) == ([], 3)
    site("job resume remind")
    site.advance(1)
    assert len(site.calls) == 3


def test_in_an_earlier_hold_a_trigger_for_now_starts_whatever_the_past_of_its_key(site):
    trigger = site.client.trigger
    for key, delay in ("later", "1d"), ("due", "1s"), ("kept", "1s"):
        trigger("remind", key=key, delay=delay)
    site.client._portal.run(pause_except_triggers(site.client._async, "remind"))
    trigger("remind", key="during", delay="1d")
    site.advance(5)
    for key in "later", "due", "during", "new":
        trigger("remind", key=key)
    assert trigger("remind", key="kept", keep_existing=True).kept
    site.advance(5)
    assert list(states(site).values()) == ["SUCCEEDED"] * 5


def test_skip_cancels_no_timer_and_no_triggered_run(site):
    client = site.client
    for key in "due", "replaced", "rescheduled", "kept":
        client.trigger("remind", key=key, at=at(1))
    client.trigger("remind", key="later", at=at(3))
    site("queue pause default")
    client.trigger("remind", key="queued")
    hold_by_hand(site)
    site("queue resume default")
    for key in "during", "replaced":
        client.trigger("remind", key=key, at=at(1, 30))
    client.trigger("remind", key="kept", at=at(1, 30), keep_existing=True)
    site("run reschedule remind --key rescheduled --delay 1h")
    site.advance(at(2))
    assert not site.calls
    told = site("job resume remind --skip").stderr
    assert "skipped" not in told
    assert "starting now: 6 waiting runs" in told
    site.advance(at(4))
    assert list(states(site).values()) == ["SUCCEEDED"] * 7


def test_replacing_a_held_timer_leaves_a_bounded_number_of_tickets(site, monkeypatch):
    monkeypatch.setattr(placement, "BATCH_MAX", 10)
    sizes, block = [], placement.Placement._block

    def counting(self, ticket, scope):
        block(self, ticket, scope)
        lines = self._blocked[scope].values()
        sizes.append(sum(len(heap) for heaps in lines for heap in heaps.values()))

    monkeypatch.setattr(placement.Placement, "_block", counting)
    site.job("remind", overlap_policy="PER_KEY")  # Only then is a due timer replaced.
    site.client.trigger("remind", key="first", delay="1s")
    hold_by_hand(site)
    for _ in range(60):
        site.client.trigger("remind", key="k", delay="1s")
        site.advance(2)
    assert len(sizes) > 60
    assert max(sizes) < 20
    site("job resume remind")
    site.advance(1)
    assert len(site.calls) == 2


def test_a_retry_by_filter_skips_cancelled_keys_unless_asked(site):
    client = site.client
    site.job("remind", overlap_policy="ALLOW", retry_policy=RetryPolicy(max_attempts=1))
    client.trigger("remind", payload=Job.json(fail=True), key="failed")
    for key in "waiting", "swept":
        client.trigger("remind", key=key, delay="1d")
    site.advance(1)
    site("queue pause default")
    client.cancel_by_key("remind", ["failed", "waiting"])
    site("run cancel --filter key=swept --yes")
    marked = {run.key for run in client.list_runs("default/remind") if run.key_cancelled}
    assert marked == {"failed", "waiting"}
    plan = site("run retry --filter * --dry-run")
    assert "would retry 1 run" in plan.stdout
    assert "skipped 2 runs whose key was cancelled; --include-cancelled-keys" in plan.stderr
    done = site.json("run retry --filter * --yes")
    assert (done["changedCount"], done["cancelledKeyCount"]) == ("1", "2")
    assert states(site) == {"failed": "FAILED", "waiting": "CANCELLED", "swept": "PENDING"}
    done = site.json("run retry --filter * --yes --include-cancelled-keys")
    assert done == {"matchedCount": "2", "changedCount": "2"}
    site("run retry remind --key failed --include-cancelled-keys", 2)


def test_a_retry_by_filter_warns_of_old_definitions_only_for_runs_that_it_retries(site):
    site.job("remind")
    for key in "cancelled", "superseded":
        site.client.trigger("remind", key=key, delay="1d")
    site.client.trigger("remind")
    site.advance(1)
    site.client.cancel_by_key("remind", ["cancelled", "superseded"])
    site.job("remind", priority=7)
    site.client.trigger("remind", key="superseded", delay="1d")
    retry = "run retry --filter * --dry-run"
    assert "old definition" not in site(retry).stderr
    assert "old definition" in site(f"{retry} --include-cancelled-keys").stderr
