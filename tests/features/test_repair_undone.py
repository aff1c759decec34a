"""`job repair` finishes the list, repeats no success and changes no key."""

import asyncio
import json

import pytest

from tests.support.billing import BILL, CUSTOMERS, billing, run_of  # noqa: F401
from tests.support.recovery_site import at, running
from tocsin import InvalidArgument, Need, NotFound
from tocsin.cli.job import _repair_undone
from tocsin_node.core.rules.undone_work import undone_runs
from tocsin_node.core.store import state

# ruff: noqa: F811

pytestmark = pytest.mark.slow


async def evict(billing, hour):
    """With `keep_runs=1`, a later failure evicts the run. Returns the last hour that has run."""
    billing.failing.add((hour + 1, "acme" if (hour, "acme") in billing.keys else None))
    await billing.until(hour + 2)
    assert not await billing.is_kept(hour)
    return hour + 2


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
@pytest.mark.parametrize("parts", ["listed", "fixed", None])
async def test_a_repair_runs_only_what_failed_and_then_the_report(billing, parts, is_evicted):
    billing.failing.add((1, parts and "globex"))
    await billing.start(parts=parts, **{"keep_runs": 1} if is_evicted else {})
    await billing.until(1)
    last = await evict(billing, 1) if is_evicted else 1
    billing.heal()
    output = await billing.repair()
    assert "then pay/report" in output
    hours = range(1, last + 1)
    billing.assert_charged_once(hours, customers=CUSTOMERS if parts else [None])
    assert sorted(billing.reports) == list(hours)
    assert await billing.listed() == []
    assert "nothing to repair" in await billing.repair()
    assert sorted(billing.reports) == list(hours)


@pytest.mark.parametrize("parts", ["listed", None])
async def test_a_repair_of_a_period_keeps_the_keys_after_eviction(billing, parts):
    billing.failing.add((1, parts and "globex"))
    await billing.start(parts=parts, keep_runs=1)
    await billing.until(1)
    await evict(billing, 1)
    billing.heal()
    output = await billing.repair(f"{BILL} --from 2027-01-01")
    assert "new idempotency keys" not in output
    billing.assert_charged_once([1, 2, 3], customers=CUSTOMERS if parts else [None])
    assert sorted(billing.reports) == [1, 2, 3]


@pytest.mark.parametrize("part", ["initech", None])
@pytest.mark.parametrize(
    ("billing", "fault"), [(1, None), (3, "failover"), (1, "expiry")], indirect=["billing"]
)
async def test_a_stuck_attempt_is_stopped_and_retried_with_its_checkpoint(billing, part, fault):
    await billing.start_and_hang(part, report={"after": f"{BILL}:any"})
    billing.heal()
    if fault == "expiry":
        billing.stop_s = 60  # Otherwise the expiry could hit the next attempt.
    output = billing.tocsin(f"job repair {BILL} --yes --no-wait")
    assert "stop 1 attempt" in output
    assert "may already have had its effect" in output
    if fault == "failover":
        await billing.cluster.kill_leader()
    elif fault == "expiry":
        runs = [run async for run in billing.client.list_runs(BILL, "state=LEASED child=any")]
        for run in (run for run in runs if run.children is None):
            await billing.cluster.expire_lease(run)
    await billing.cluster.advance("15m")
    billing.assert_charged_once([1, 2], customers=CUSTOMERS if part else [None])
    assert billing.checkpoints[-1] == b"half"
    assert billing.reports == [1, 2], "the run must not end between its attempts"
    assert await billing.listed() == []


async def test_a_part_that_is_slow_to_stop_does_not_delay_the_next_report(billing):
    await billing.start_and_hang("globex", lease="20m")
    billing.heal()
    billing.stop_s = 15 * 60
    await billing.repair()
    await billing.until(2, 55)
    billing.assert_charged_once([1, 2])
    await billing.client.apply_job(BILL, handler="other", queue="unserved", cron="0 * * * *")
    await billing.until(3, 32)
    assert await billing.listed() == [("stuck", run_of(3), ())]


async def test_a_restarted_run_stays_listed_and_a_second_paste_does_not_stop_it(billing):
    await billing.start_and_hang("initech")
    await billing.repair(f"{BILL} --run {run_of(2)}")
    calls = len(billing.checkpoints)
    assert [run for _, run, _ in await billing.listed()] == [run_of(2)]
    assert "in progress" in await billing.repair(f"{BILL} --run {run_of(2)}")
    assert len(billing.checkpoints) == calls


async def test_a_run_that_is_not_listed_is_left_alone(billing):
    billing.hanging.add((1, "initech"))
    await billing.start()
    await billing.until(1)
    assert "is not listed as undone" in await billing.repair(f"{BILL} --run {run_of(1)}")
    assert len(billing.checkpoints) == len(CUSTOMERS)


async def test_run_selects_one_entry(billing):
    billing.failing |= {(1, "globex"), (2, "globex")}
    await billing.start()
    await billing.until(2)
    billing.heal()
    await billing.repair(f"{BILL} --run {run_of(2)}@globex")
    billing.assert_charged_once([1, 2], but=[(1, "globex")])
    assert billing.reports == [2]


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
async def test_tolerated_parts_run_again_and_restart_no_follower(billing, is_evicted):
    billing.failing |= {(1, "globex"), (1, "initech")}
    await billing.start(tolerate=2, **{"keep_runs": 1} if is_evicted else {})
    await billing.until(2)
    assert await billing.is_kept(1) != is_evicted
    billing.failing.remove((1, "globex"))
    assert "pay/report" not in await billing.repair()
    assert await billing.listed() == [("tolerated", run_of(1), ("initech",))]
    billing.heal()
    await billing.repair()
    billing.assert_charged_once([1, 2])
    assert billing.reports == [1, 2]
    assert await billing.listed() == []


async def test_skipped_times_are_backfilled(billing):
    billing.snooze_s = 86_400
    await billing.start_and_hang(None, overlap="skip", latest_only=False)
    await billing.until(4)
    billing.heal()
    await billing.repair("pay/")
    billing.assert_charged_once([1, 2, 3, 4], customers=[None])
    assert sorted(billing.reports) == [1, 2, 3, 4]
    assert await billing.listed() == []


async def test_a_failed_trigger_is_retried_with_its_key(billing):
    billing.failing.add((None, "globex"))
    await billing.start(cron="0 1 1 6 *")
    await billing.client.trigger(BILL)
    await billing.cluster.advance("1m")
    billing.heal()
    await billing.repair()
    billing.assert_charged_once([None])
    assert billing.reports == [None]
    assert await billing.listed() == []


async def test_a_run_that_gave_up_waiting_for_the_repaired_time_runs_once(billing):
    billing.failing.add((1, "globex"))
    report = {"cron": "5 * * * *", "needs": [Need(BILL)], "needs_timeout": "10m"}
    await billing.start(report=report)
    await billing.until(1, 30)
    assert len(await billing.listed()) == 2
    billing.heal()
    await billing.repair()
    billing.assert_charged_once([1])
    assert billing.reports == [1]
    assert await billing.listed() == []


async def test_the_advice_for_a_needed_time_that_was_dismissed_runs_nothing(billing):
    billing.failing.add((1, "globex"))
    await billing.start(report={"cron": "5 * * * *", "needs": [Need(BILL)]}, keep_runs=1)
    await billing.until(1, 30)
    billing.tocsin(f"job dismiss {BILL}")
    kept = billing.tocsin("job get pay/report")
    await evict(billing, 1)
    for shown in kept, billing.tocsin("job get pay/report"):
        assert f"that work of {BILL} was dismissed" in shown
        assert "tocsin run retry" not in shown
        assert f"tocsin job repair {BILL}" not in shown


async def test_no_repair_is_advised_for_a_time_that_a_later_success_has_settled(billing):
    billing.failing.add((1, "globex"))
    await billing.start(latest_only=True)
    await billing.until(2)
    assert "job repair" not in billing.tocsin(f"job get {BILL}") + billing.tocsin("job list pay/")


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
async def test_changed_parts_are_refused_with_the_reason(billing, is_evicted):
    billing.failing.add((1, "globex"))
    await billing.start(parts="fixed", **{"keep_runs": 1} if is_evicted else {})
    await billing.until(1)
    if is_evicted:
        await evict(billing, 1)
    billing.heal()
    billing.tocsin(f"job update {BILL} --parts 2")
    calls = len(billing.checkpoints)
    assert "parts or hosts have changed" in await billing.repair(code=10)
    assert len(billing.checkpoints) == calls
    assert all("tocsin " not in work.fix for work in await billing.client.list_undone("pay"))


async def test_work_from_before_a_deletion_keeps_its_keys(billing):
    billing.failing.add((1, "globex"))
    await billing.start()
    await billing.until(1)
    await billing.client.delete_job(BILL)
    await billing.cluster.advance("1m")
    await billing.worker.sync_async()
    billing.heal()
    await billing.repair()
    billing.assert_charged_once([1])
    assert billing.reports == [1]


async def test_no_attempt_is_stopped_without_an_answer(billing):
    await billing.start_and_hang("initech")
    billing.heal()
    assert "pass --yes" in billing.tocsin(f"job repair {BILL}", code=2)
    await billing.cluster.advance(20)
    billing.assert_charged_once([1, 2], but=[(2, "initech")])


async def test_a_dry_run_changes_nothing(billing):
    billing.failing.add((1, "globex"))
    await billing.start()
    await billing.until(1)
    billing.heal()
    output = billing.tocsin(f"job repair {BILL} --dry-run -o json")
    assert "plan: run 1 part with its usual key, then pay/report" in output
    (step,) = json.loads(output[output.index("{") :])["steps"]
    assert (step["action"], step["run"], step["parts"]) == ("retry", run_of(1), ["globex"])
    await billing.cluster.advance("1m")
    billing.assert_charged_once([1], but=[(1, "globex")])


@pytest.mark.parametrize(("heals", "code"), [(True, 0), (False, 10)])
async def test_the_command_follows_the_repair_to_its_end(billing, monkeypatch, heals, code):
    monkeypatch.setattr(_repair_undone, "WATCH_EVERY_S", 0.01)
    billing.failing.add((1, "globex"))
    await billing.start()
    await billing.until(1)
    if heals:
        billing.heal()
    command = asyncio.ensure_future(
        asyncio.to_thread(billing.tocsin, f"job repair pay/ --run {run_of(1)}", code)
    )
    while not command.done():
        await billing.cluster.advance(1)
    output = await command
    assert ("finished 1 run" if heals else "(globex): still undone") in output
    assert ("if it can never succeed, write it off with tocsin job dismiss" in output) != heals
    assert "warning" not in output


async def test_a_repeated_request_retries_nothing(billing):
    billing.failing.add((1, "globex"))
    await billing.start()
    await billing.until(1)
    for is_repeat in False, True:
        assert (await billing.client.repair_undone(BILL, request_id="r")).repeated == is_repeat
        await billing.cluster.advance("1m")
    assert len(billing.checkpoints) == len(CUSTOMERS) + 1


async def test_bad_input_is_refused(billing):
    await billing.start()
    with pytest.raises(NotFound):
        await billing.client.repair_undone("pay/none")
    for parent, run in ("", ""), ("pay/", "shop/bill/20270101T010000Z"), (BILL, "no name"):
        with pytest.raises(InvalidArgument):
            await billing.client.repair_undone(parent, run=run)
    both = f"job repair {BILL} --run {run_of(1)} --from yesterday"
    assert "leave out --from" in billing.tocsin(both, 2)


@pytest.fixture
async def retried(billing, monkeypatch):
    """Three failed triggered runs wait for their retry, and only one of them has an entry."""
    monkeypatch.setattr(undone_runs, "RETRIES_MAX", 1)
    billing.failing.add((None, None))
    await billing.start(parts=None, cron="0 1 1 6 *", report={"cron": "0 1 1 6 *"})
    for _ in range(3):
        await billing.client.trigger(BILL)
    await billing.cluster.advance(5)
    await billing.client.pause_queue("default")
    await billing.cluster.advance(5)
    await billing.client.repair_undone(BILL)
    return billing


async def counts(billing):
    rows = await billing.client.list_undone(BILL)
    assert (await billing.client.get_job(BILL)).undone_count == sum(row.count for row in rows)
    return sorted((row.kind, row.count, row.running) for row in rows)


async def test_retries_beyond_the_bound_stay_listed_until_they_succeed(retried):
    assert await counts(retried) == [("failed", 1, True), ("retried", 2, True)]
    assert "2 triggered runs" in retried.tocsin(f"job list {BILL} --undone")
    assert not (await retried.client.repair_undone(BILL, validate_only=True)).complete
    await retried.client.resume_queue("default")
    await retried.cluster.advance(5)
    assert await counts(retried) == [("failed", 1, False)] * 3
    retried.heal()
    await retried.repair()
    assert await counts(retried) == []
    assert retried.charges[None, None] == len(retried.keys[None, None]) == 3


@pytest.mark.parametrize("is_dismissed", [False, True])
async def test_cancelled_retries_are_listed_unless_they_were_dismissed(retried, is_dismissed):
    if is_dismissed:
        await retried.cluster.advance(1)
        retried.tocsin(f"job dismiss {BILL}")
        assert await counts(retried) == []
    await retried.client.cancel_runs([run.name for run in await retried.cluster.runs(BILL)])
    assert await counts(retried) == ([] if is_dismissed else [("cancelled", 1, False)] * 3)


async def test_a_retry_is_no_new_failure(retried):
    now = retried.cluster.now
    rows = await retried.client.list_undone(BILL)
    assert next(row for row in rows if row.kind == "failed").since_time < now


@pytest.mark.parametrize("part", ["initech", None])
async def test_a_cancellation_overrides_a_restart(billing, part):
    await billing.start_and_hang(part)
    billing.heal()
    await asyncio.gather(
        billing.client.repair_undone(BILL), billing.client.cancel_runs([run_of(2)])
    )
    await billing.cluster.advance(20)
    assert (await billing.client.get_run(run_of(2))).state == "CANCELLED"
    assert billing.charges[2, part] == 0
    assert [run for _, run, _ in await billing.listed()] == [run_of(2)]


def test_the_plan_warns_after_a_restore():
    with running() as site:
        site.serve()
        site.client.apply_job(
            "a", handler="work", cron="0 1 * * *", args={"fail": True}, max_attempts=1
        )
        site.advance(at(1, 5))
        assert not site.client.repair_undone("a", validate_only=True).notes
        site.restore(at(3), suffix="")
        assert "restored from a backup" in site("job repair a", code=2).stderr


@pytest.mark.parametrize("parts", ["listed", "fixed"])
async def test_a_repair_does_not_wait_for_other_writes_to_evict_old_parts(
    billing, monkeypatch, parts
):
    billing.failing |= {(1, "globex"), (2, "globex")}
    await billing.start(parts=parts)
    await billing.until(2)
    billing.heal()
    monkeypatch.setattr(state, "RUNS_DROPPED_MAX", 1)  # The parts then outlast their run.
    await billing.client.update_job(BILL, keep_runs=1)
    await billing.until(3)
    assert not await billing.is_kept(1)
    await billing.repair()
    billing.assert_charged_once([1, 2, 3])
    assert (await billing.listed(), sorted(billing.reports)) == ([], [1, 2, 3])
