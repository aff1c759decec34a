"""Dismissed work does not run, unless a request names that one run. Handler calls decide."""

import asyncio
import contextlib
from datetime import UTC, datetime

import pytest

from tests.support.billing import BILL, CUSTOMERS, billing, run_of  # noqa: F401
from tocsin import InvalidArgument, Job, Need, Notify, Worker
from tocsin.cli import _plan
from tocsin.workers._messages import Style, message_of
from tocsin_node.core.rules.by_request import dismissing
from tocsin_node.core.rules.pipelines import repairs
from tocsin_node.core.rules.undone_work import undone_runs
from tocsin_node.service.jobs._dismissals import Dismissals

# ruff: noqa: F811

pytestmark = pytest.mark.slow
START = datetime(2027, 1, 1, tzinfo=UTC)
NEVER = "0 1 1 6 *"
SELECTIONS = {
    "run": f"--run {run_of(1)}",
    "all": "",
    "period": "--from 2027-01-01T01:00:00Z --to 2027-01-01T01:00:00Z",
}


async def fail_once(billing, **options):
    """The first hour fails for globex, and would succeed now."""
    billing.failing.add((1, "globex"))
    await billing.start(**options)
    await billing.until(1)
    billing.heal()


async def while_nothing_starts(billing, *lines):
    """Runs commands while the queue is paused. Returns the output of the last."""
    queue = (await billing.client.get_job(BILL)).queue
    await billing.client.pause_queue(queue)
    for line in lines:
        output = billing.tocsin(line)
        await billing.cluster.advance(5)
    await billing.client.resume_queue(queue)
    await billing.cluster.advance("1m")
    return output


@pytest.mark.parametrize("selection", SELECTIONS.values(), ids=SELECTIONS)
@pytest.mark.parametrize("repair", ["", "--from 2027-01-01"], ids=["list", "period"])
async def test_a_dismissal_stops_a_waiting_repair(billing, repair, selection):
    await fail_once(billing)
    output = await while_nothing_starts(
        billing, f"job repair {BILL} {repair} --yes --no-wait", f"job dismiss {BILL} {selection}"
    )
    billing.assert_charged_once([1], but=[(1, "globex")])
    assert (await billing.listed(), billing.reports) == ([], [])
    assert "it was waiting, and will not start" in output
    assert (await billing.client.get_run(run_of(1))).dismissed


async def test_a_repair_that_begins_during_a_dismissal_is_stopped(billing, monkeypatch):
    async def sees_none(*_):
        return {}

    await fail_once(billing)
    monkeypatch.setattr(Dismissals, "_unfinished", sees_none)
    output = await while_nothing_starts(
        billing, f"job repair {BILL} --yes --no-wait", f"job dismiss {BILL}"
    )
    billing.assert_charged_once([1], but=[(1, "globex")])
    assert "it was waiting, and will not start" in output


@pytest.mark.parametrize("billing", [3], indirect=True)
async def test_a_dismissal_outlasts_its_leader(billing):
    await fail_once(billing)
    await while_nothing_starts(
        billing, f"job repair {BILL} --yes --no-wait", f"job dismiss {BILL} --note 'paid by hand'"
    )
    await billing.cluster.kill_leader()
    billing.tocsin("run retry --filter '*' --yes")
    await billing.repair(f"{BILL} --from 2027-01-01")
    billing.assert_charged_once([1], but=[(1, "globex")])
    assert "paid by hand" in billing.tocsin(f"run get {run_of(1)}")


async def test_a_stopped_repair_starts_no_job_that_follows_every_end(billing):
    await fail_once(billing, report={"after": f"{BILL}:any"})
    await while_nothing_starts(billing, f"job repair {BILL} --yes --no-wait", f"job dismiss {BILL}")
    assert billing.reports == [1]


@pytest.mark.parametrize("rows_max", [100, 0], ids=["rows", "counted"])
async def test_dismissed_timers_are_not_sent(billing, monkeypatch, rows_max):
    monkeypatch.setattr(undone_runs, "RETRIES_MAX", rows_max)
    billing.failing.add((None, None))
    await billing.start(parts=None, cron=NEVER)
    runs = [await billing.client.trigger(BILL, key=key) for key in ("trial-7", "trial-8")]
    await billing.cluster.advance("1m")
    billing.heal()
    assert "trial-7" in billing.tocsin("job list pay/ --undone")
    output = await while_nothing_starts(
        billing, f"job repair {BILL} --yes --no-wait", f"job dismiss {BILL} --note 'phoned them'"
    )
    assert "trial-7" in output
    assert "skipped 2 dismissed runs" in billing.tocsin("run retry --filter '*' --yes")
    await billing.cluster.advance("1m")
    assert (billing.charges, await billing.listed()) == ({}, [])
    for run in runs:
        (record,) = (await billing.client.get_run(run.name)).dismissals
        assert record.note == "phoned them"


async def test_the_queued_times_of_a_repair_do_not_start(billing, monkeypatch):
    monkeypatch.setattr(repairs, "AT_ONCE", 1)
    await billing.start(parts=None, misfire="skip", latest_only=False)
    billing.tocsin(f"job pause {BILL} --schedule-only")
    await billing.until(14, 30)
    billing.tocsin(f"job resume {BILL}")
    await billing.cluster.advance(5)
    await while_nothing_starts(
        billing,
        f"job repair {BILL} --yes --no-wait",
        f"job dismiss {BILL} --from 2027-01-01T02:00:00Z --to 2027-01-01T13:00:00Z",
    )
    billing.assert_charged_once([1, 14], customers=[None])
    assert await billing.listed() == []
    assert "leaves out 12 dismissed times" in billing.tocsin(
        f"job backfill {BILL} --from 2027-01-01"
    )
    assert (await billing.client.repair_undone(BILL, from_time=START)).run_count == 0
    await billing.cluster.advance("1m")
    billing.assert_charged_once([1, 14], customers=[None])


async def test_a_dismissal_reports_an_attempt_that_has_started(billing):
    await fail_once(billing)
    billing.hanging.add((1, "globex"))
    await billing.repair()
    assert "an attempt had already run" in billing.tocsin(f"job dismiss {BILL}")
    billing.heal()
    await billing.until(1, 50)
    billing.assert_charged_once([1], but=[(1, "globex")])


@pytest.mark.parametrize("selection", SELECTIONS.values(), ids=SELECTIONS)
async def test_only_a_confirmed_retry_of_that_run_starts_it_again(billing, selection):
    await fail_once(billing)
    billing.tocsin(f"job dismiss {BILL} {selection} --note 'paid by hand'")
    billing.failing.add((2, "globex"))
    await billing.until(2)
    billing.heal()
    assert "paid by hand" in billing.tocsin(f"run get {run_of(1)}")
    assert "paid by hand" in billing.tocsin(f"run retry {run_of(1)}", code=2)
    assert "paid by hand" in billing.tocsin(f"run retry {run_of(1)} {run_of(2)} --yes", code=4)
    assert "tocsin" not in billing.tocsin(f"job repair {BILL} --run {run_of(1)}")
    billing.tocsin("run retry --filter state=FAILED --yes")
    assert "left alone: it was dismissed" in await billing.repair(
        f"{BILL} --from 2027-01-01 --dry-run"
    )
    await billing.repair(f"{BILL} --from 2027-01-01")
    with pytest.raises(InvalidArgument):
        await billing.client.retry_runs([run_of(1), run_of(2)], even_if_dismissed=True)
    billing.assert_charged_once([1, 2], but=[(1, "globex")])

    billing.tocsin(f"run retry {run_of(1)} --yes")
    await billing.cluster.advance("1m")
    billing.assert_charged_once([1, 2])
    run = await billing.client.get_run(run_of(1))
    assert (run.dismissed, run.dismissals) == (False, ())


async def test_dismissed_work_that_is_retried_and_fails_is_listed_again(billing):
    await fail_once(billing)
    billing.tocsin(f"job dismiss {BILL}")
    billing.failing.add((1, "globex"))
    billing.tocsin(f"run retry {run_of(1)} --yes")
    await billing.cluster.advance("1m")
    assert await billing.listed() == [("failed", run_of(1), ("globex",))]
    assert not (await billing.client.get_run(run_of(1))).dismissed


async def test_a_periods_repair_leaves_out_an_evicted_run(billing):
    await fail_once(billing, keep_runs=1)
    billing.tocsin(f"job dismiss {BILL}")
    billing.failing.add((2, "globex"))
    await billing.until(3)
    billing.heal()
    assert not await billing.is_kept(1)
    await billing.repair(f"{BILL} --from 2027-01-01")
    billing.assert_charged_once([1, 2, 3], but=[(1, "globex")])


async def test_a_run_that_needs_dismissed_work_gets_no_advice_to_run_it(billing):
    await fail_once(billing, report={"cron": "0 * * * *", "needs": [Need(BILL)]})
    billing.tocsin(f"job dismiss {BILL}")
    (waiting,) = await billing.cluster.runs("pay/report")
    reason = (await billing.client.get_run(waiting.name)).state_reason
    assert "was dismissed" in reason
    assert "tocsin" not in reason


async def test_a_dismissed_part_shows_its_note(billing):
    await fail_once(billing)
    billing.tocsin(f"job dismiss {BILL} --part globex --note 'account closed'")
    run, part = [await billing.client.get_run(run_of(1) + end) for end in ("", "@globex")]
    assert (run.state, run.dismissed, part.dismissed) == ("SUCCEEDED", False, True)
    for each in run, part:
        assert [(one.part, one.note) for one in each.dismissals] == [("globex", "account closed")]


async def test_a_run_that_is_cancelled_after_a_dismissal_is_not_dismissed(billing):
    billing.hanging.add((1, None))
    await billing.start(parts=None, latest_only=True)
    await billing.until(1)
    assert "nothing to dismiss" in billing.tocsin(f"job dismiss {BILL}")
    assert "not listed as undone" in billing.tocsin(f"run cancel {run_of(1)}")
    run = await billing.client.get_run(run_of(1))
    assert (run.state, run.dismissed) == ("CANCELLED", False)


async def test_a_dry_run_or_a_declined_plan_changes_nothing(billing, monkeypatch):
    await fail_once(billing)
    listed = await billing.listed()
    output = billing.tocsin(f"job dismiss {BILL} --dry-run")
    assert "plan: dismiss pay/bill 2027-01-01 01:00:00Z (globex)" in output
    assert "pay/report starts" in billing.tocsin(f"job dismiss {BILL} --part globex --dry-run")
    monkeypatch.setattr(_plan, "on_terminal", lambda: True)
    assert "Apply this plan?" in billing.tocsin(f"job dismiss {BILL}", code=130)
    assert await billing.listed() == listed


@pytest.mark.parametrize("selection", SELECTIONS.values(), ids=SELECTIONS)
async def test_a_dismissal_of_finished_work_reports_nothing(billing, selection):
    await fail_once(billing)
    await billing.repair()
    assert billing.tocsin(f"job dismiss {BILL} {selection}").startswith("nothing to dismiss")


async def test_a_repeated_request_does_not_report_that_nothing_was_left(billing):
    await fail_once(billing)
    first, second = [await billing.client.dismiss(BILL, request_id="one") for _ in range(2)]
    assert (first.dismissed_count, first.repeated, second.repeated) == (1, False, True)


# -- before a run counts as stuck


async def hang(billing, *parts):
    billing.hanging |= {(1, part) for part in parts}
    billing.snooze_s = 1
    await billing.start(parts=parts[0] and "listed")
    await billing.until(1, 1)
    assert await billing.listed() == []


@pytest.mark.parametrize("part", ["globex", None])
async def test_a_hanging_run_is_repaired_only_by_name(billing, part):
    await hang(billing, part)
    assert "nothing to repair" in await billing.repair()
    plan = billing.tocsin(f"job repair {BILL} --run {run_of(1)} --no-wait", code=2)
    assert "may already have had its effect" in plan
    assert "can still act until its worker restarts" in plan
    billing.heal()
    await billing.repair(f"{BILL} --run {run_of(1)}")
    billing.assert_charged_once([1], customers=CUSTOMERS if part else [None])
    assert (await billing.listed(), billing.reports) == ([], [1])


async def test_repeating_a_repair_does_not_stop_its_attempt(billing):
    await hang(billing, "globex", "initech")
    calls = len(billing.checkpoints)
    for _ in range(2):
        await billing.repair(f"{BILL} --run {run_of(1)}@globex")
        assert len(billing.checkpoints) == calls + 1
    await billing.repair(f"{BILL} --run {run_of(1)}@initech")
    assert len(billing.checkpoints) == calls + 2


@pytest.mark.parametrize(("part", "reports"), [("", []), ("@globex", [1])])
async def test_a_hanging_run_can_be_dismissed_by_name(billing, part, reports):
    await hang(billing, "globex")
    done = await billing.client.dismiss(BILL, run=run_of(1) + part)
    assert [each.result for each in done.dismissals] == [dismissing.Effect.STOPPING]
    await billing.cluster.advance(20)
    billing.assert_charged_once([1], but=[(1, "globex")])
    assert (await billing.listed(), billing.reports) == ([], reports)


@pytest.mark.parametrize("part", ["globex", None])
@pytest.mark.parametrize("first", ["", f"run cancel {run_of(1)}"], ids=["running", "cancelled"])
async def test_an_attempt_that_succeeds_after_its_dismissal_is_announced_and_shown(
    billing, monkeypatch, part, first
):
    async def ignores_the_stop():
        with contextlib.suppress(asyncio.CancelledError):
            await billing.cluster.sleep(3_600)
        await billing.cluster.sleep(20)

    async def finishes(ctx, bill=billing._bill):
        await bill(ctx)
        ctx.finished()

    monkeypatch.setattr(billing, "_hang", ignores_the_stop)
    monkeypatch.setattr(billing, "_bill", finishes)
    await hang(billing, part)
    if first:
        billing.tocsin(first)
    for option in "--dry-run", "--note hung":
        output = billing.tocsin(f"job dismiss {BILL} --run {run_of(1)} {option}")
        assert "can still act until its worker restarts" in output
        assert "if it still succeeds, that counts, and the jobs after it can start" in output
    await billing.cluster.advance("1m")
    billing.assert_charged_once([1], customers=CUSTOMERS if part else [None])
    assert (await billing.listed(), billing.reports) == ([], [1])
    for name in {run_of(1), run_of(1) + f"@{part}" * bool(part)}:
        run = await billing.client.get_run(name)
        assert (run.state, run.dismissed) == ("SUCCEEDED", False)
        assert "hung (it succeeded before it could be stopped)" in billing.tocsin(f"run get {name}")
    if part:
        assert (await billing.client.get_run(f"{run_of(1)}@acme")).dismissals == ()


# -- what the commands say


@pytest.mark.parametrize("other", ["globex", "acme"])
async def test_a_dismissal_of_repaired_work_says_that_it_has_succeeded(billing, other):
    await fail_once(billing)
    await billing.repair()
    billing.failing.add((2, other))
    await billing.until(2)
    dismiss = f"job dismiss {BILL} --run {run_of(1)}"
    assert f"run {run_of(1)} has succeeded" in billing.tocsin(dismiss)
    output = billing.tocsin(f"{dismiss} --part globex")
    assert f"part globex of run {run_of(1)} has succeeded" in output
    output = billing.tocsin(f"{dismiss} --part globx", code=3)
    assert f"part globx of run {run_of(1)} is not listed" in output


@pytest.mark.parametrize("part", ["globex", None])
async def test_a_waiting_repair_keeps_its_error_and_is_not_advised_again(billing, part):
    billing.failing |= {(1, part), (2, part)}
    await billing.start(parts=part and "listed")
    await billing.until(2)
    await billing.client.pause_queue((await billing.client.get_job(BILL)).queue)
    await billing.repair(f"{BILL} --run {run_of(1)}")
    assert f"job repair {BILL}" in billing.tocsin("doctor --team", code=8)
    await billing.repair()
    assert billing.tocsin(f"job get {BILL}").count("failed: card expired (being repaired)") == 2
    output = billing.tocsin("doctor --team", code=8)
    assert "being repaired" in output
    assert "job repair" not in output


@pytest.mark.parametrize("option", ["--dry-run", "--yes --no-wait"])
async def test_a_periods_plan_names_dismissed_times(billing, option):
    await hang(billing, "globex")
    billing.tocsin(f"job dismiss {BILL} --run {run_of(1)}")
    billing.failing |= {(2, "globex"), (3, "globex")}
    await billing.until(3)
    billing.tocsin(f"job dismiss {BILL} --run {run_of(2)}")
    output = billing.tocsin(f"job repair {BILL} --from 2027-01-01 {option}")
    assert output.count("left alone: it was dismissed") == 2
    assert output.count("plan: retry") == 1


async def test_a_recovery_waits_until_no_night_is_undone(billing):
    async def receive(ctx):
        messages.append(message_of(ctx.event, "", Style(2_000))[0])

    messages, sender = [], Worker(queues=["messages"])
    sender.add_handler("receive", receive)
    await billing.cluster.serve(sender)
    billing.failing |= {(1, "globex"), (2, "globex")}
    await billing.start()
    notify = Notify(["DEAD_LETTER", "RECOVERED"])
    await billing.client.apply_job(
        Job(name="pay/ops", handler="receive", queue="messages", notify=notify)
    )
    await billing.until(3)
    billing.tocsin(f"job dismiss {BILL} --run {run_of(1)}")
    await billing.cluster.advance(1)
    assert len(messages) == 2
    assert not any("recovered" in text for text in messages)
    billing.tocsin(f"job dismiss {BILL} --run {run_of(2)}")
    await billing.cluster.advance(1)
    assert messages[2:] == [f"Job {BILL} recovered"]
