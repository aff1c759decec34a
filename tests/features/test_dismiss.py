"""`job dismiss --part` and `--run` write off one piece of work, and leave the rest."""

import pytest

from tests.support.billing import BILL, CUSTOMERS, billing, run_of  # noqa: F401
from tests.support.nights import nights  # noqa: F401
from tocsin import InvalidArgument, Need
from tocsin_node.core.store import state

# ruff: noqa: F811

pytestmark = pytest.mark.slow
NEEDS = {"cron": "0 * * * *", "needs": [Need(BILL)], "overlap": "allow"}


@pytest.mark.parametrize("report", [None, NEEDS], ids=["after", "needs"])
@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
@pytest.mark.parametrize("parts", ["listed", "fixed"])
async def test_a_dismissed_part_lets_its_run_succeed(billing, parts, is_evicted, report):
    billing.failing |= {(1, "globex"), (2, "acme")}
    await billing.start(parts=parts, report=report, **{"keep_runs": 1} if is_evicted else {})
    await billing.until(3)
    assert await billing.is_kept(1) != is_evicted
    output = billing.tocsin(f"job dismiss {BILL} --part globex")
    assert "succeeded without globex; pay/report starts" in output
    await billing.cluster.advance("1m")
    assert sorted(billing.reports) == [1, 3]
    assert await billing.listed() == [("failed", run_of(2), ("acme",))]
    billing.heal()
    await billing.repair()
    billing.assert_charged_once([1, 2, 3], but=[(1, "globex")])
    assert sorted(billing.reports) == [1, 2, 3]
    assert "nothing to dismiss" in billing.tocsin(f"job dismiss {BILL} --part globex")


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
async def test_a_repair_leaves_out_a_dismissed_part(billing, is_evicted):
    billing.failing |= {(1, "globex"), (1, "initech"), (2, "acme")}
    await billing.start(**{"keep_runs": 1} if is_evicted else {})
    await billing.until(3)
    assert "dismissed globex" in billing.tocsin(f"job dismiss {BILL} --run {run_of(1)}@globex")
    await billing.cluster.advance("1m")
    assert billing.reports == [3]
    billing.heal()
    await billing.repair()
    billing.assert_charged_once([1, 2, 3], but=[(1, "globex")])
    assert sorted(billing.reports) == [1, 2, 3]


async def test_a_dismissed_part_no_longer_counts_against_the_tolerance(billing):
    billing.failing |= {(1, "globex"), (1, "initech")}
    await billing.start(tolerate=1)
    await billing.until(1)
    billing.tocsin(f"job dismiss {BILL} --part globex")
    await billing.cluster.advance("1m")
    assert await billing.listed() == [("tolerated", run_of(1), ("initech",))]
    billing.tocsin(f"job dismiss {BILL} --part initech")
    await billing.cluster.advance("1m")
    assert (await billing.listed(), billing.reports) == ([], [1])


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
@pytest.mark.parametrize("parts", ["listed", "fixed"])
async def test_a_run_without_a_success_tolerates_no_part(billing, parts, is_evicted):
    billing.failing |= {(hour, each) for hour in (1, 2) for each in CUSTOMERS}
    await billing.start(parts=parts, tolerate=1, **{"keep_runs": 1} if is_evicted else {})
    await billing.until(3)
    assert await billing.is_kept(1) != is_evicted
    for part in "globex", "acme":
        billing.tocsin(f"job dismiss {BILL} --run {run_of(1)}@{part}")
    for _ in range(2):
        assert ("failed", run_of(1), ("initech",)) in await billing.listed()
        await billing.repair(f"{BILL} --run {run_of(1)}")
    assert billing.reports == [3]
    tally = (await billing.client.get_run(run_of(1))).children
    assert (tally.count, tally.succeeded_count, tally.dismissed_count) == (3, 0, 2)


@pytest.mark.parametrize("is_evicted", [False, True], ids=["kept", "evicted"])
async def test_a_cancelled_run_tolerates_a_part_once_the_other_is_dismissed(billing, is_evicted):
    billing.hanging |= {(1, "globex"), (1, "initech")}
    await billing.start(tolerate=1, **{"keep_runs": 1} if is_evicted else {})
    await billing.until(1)
    await billing.client.cancel_runs([run_of(1)])
    await billing.until(3)
    assert await billing.is_kept(1) != is_evicted
    billing.tocsin(f"job dismiss {BILL} --part globex")
    await billing.cluster.advance("1m")
    assert await billing.listed() == [("tolerated", run_of(1), ("initech",))]
    assert sorted(billing.reports) == [1, 2, 3]


@pytest.mark.parametrize("parts", ["listed", "fixed"])
async def test_a_repair_that_never_started_still_lacks_its_other_parts(billing, parts):
    billing.failing |= {(1, "globex"), (1, "initech")}
    await billing.start(parts=parts)
    billing.hanging.add((2, "acme"))
    await billing.until(2)
    await billing.repair()
    assert (await billing.client.get_run(run_of(1))).state == "PENDING"
    await billing.client.cancel_runs([run_of(1)])
    billing.tocsin(f"job dismiss {BILL} --part globex")
    await billing.cluster.advance("1m")
    assert await billing.listed() == [("cancelled", run_of(1), ("initech",))]
    assert billing.reports == []


@pytest.mark.parametrize(("dismissed", "left"), [("globex", "initech"), ("initech", "globex")])
async def test_a_run_still_names_its_failed_part_after_another_is_dismissed(
    billing, dismissed, left
):
    billing.failing |= {(1, "globex"), (1, "initech")}
    await billing.start()
    await billing.until(1)
    billing.tocsin(f"job dismiss {BILL} --part {dismissed}")
    assert left in (await billing.cluster.client.get_run(run_of(1))).state_reason


async def test_a_run_succeeds_although_the_same_dismissal_has_evicted_it(billing, monkeypatch):
    monkeypatch.setattr(state, "RUNS_DROPPED_MAX", 1)  # Its parts then outlast it.
    billing.failing |= {(1, "globex"), (2, "globex")}
    await billing.start(keep_runs=1)
    await billing.until(2)
    billing.tocsin(f"job dismiss {BILL} --part globex")
    await billing.cluster.advance("1m")
    assert (await billing.listed(), sorted(billing.reports)) == ([], [1, 2])


async def test_a_stuck_part_is_stopped_and_its_run_succeeds(billing):
    billing.failing.add((2, "globex"))
    await billing.start_and_hang("initech")
    assert "dismissed globex" in billing.tocsin(f"job dismiss {BILL} --part globex")
    assert "being stopped" in billing.tocsin(f"job dismiss {BILL} --part initech")
    await billing.cluster.advance(20)
    run = await billing.client.get_run(run_of(2))
    counts = run.children.succeeded_count, run.children.failed_count, run.children.dismissed_count
    assert (run.state, counts) == ("SUCCEEDED", (1, 0, 2))
    assert (await billing.listed(), billing.reports) == ([], [1, 2])


async def test_a_healthy_part_is_not_dismissed(billing):
    billing.hanging.add((1, "initech"))
    await billing.start()
    await billing.until(1)
    assert "nothing to dismiss" in billing.tocsin(f"job dismiss {BILL} --part initech")
    await billing.cluster.advance(20)
    assert (await billing.client.get_run(f"{run_of(1)}@initech")).state == "RETRY_WAIT"


@pytest.mark.parametrize("part", ["initech", None])
async def test_a_stuck_run_is_stopped_only_if_it_is_named(billing, part):
    await billing.start_and_hang(part)
    output = billing.tocsin(f"job dismiss {BILL}")
    await billing.cluster.advance(20)
    assert (await billing.client.get_run(run_of(2))).state == "LEASED"
    await billing.follow(output)
    assert (await billing.client.get_run(run_of(2))).state == "CANCELLED"
    assert (await billing.listed(), billing.reports) == ([], [1])


async def test_run_dismisses_one_entry_and_starts_nothing(billing):
    billing.failing |= {(1, "globex"), (2, "globex"), (None, "globex")}
    await billing.start()
    await billing.until(2)
    first, second = [(await billing.client.trigger(BILL, again=True)).name for _ in range(2)]
    await billing.cluster.advance("1m")
    for run in run_of(1), first:
        (done,) = (await billing.client.dismiss(BILL, run=run)).dismissals
        assert (done.run, done.result) == (run, "dismissed")
    await billing.cluster.advance("1m")
    assert [run for _, run, _ in await billing.listed()] == [run_of(2), second]
    assert billing.reports == []


async def test_a_part_of_a_failed_trigger_can_be_dismissed(billing):
    billing.failing.add((None, "globex"))
    await billing.start(cron="0 1 1 6 *")
    await billing.client.trigger(BILL)
    await billing.cluster.advance("1m")
    await billing.client.dismiss(BILL, part="globex")
    await billing.cluster.advance("1m")
    assert (await billing.listed(), billing.reports) == ([], [None])
    assert len(billing.checkpoints) == len(CUSTOMERS)


@pytest.mark.parametrize(
    "options",
    [
        {"part": "no name"},
        {"run": "pay/report/20270101T010000Z"},
        {"run": f"{run_of(1)}@acme", "part": "globex"},
        {"note": "two\nlines"},
        {"note": "x" * 257},
    ],
)
async def test_bad_input_is_refused(billing, options):
    await billing.start()
    with pytest.raises(InvalidArgument):
        await billing.client.dismiss(BILL, **options)


async def test_a_mistyped_part_fails_and_names_the_listed_ones(billing):
    billing.failing.add((1, "globex"))
    await billing.start()
    await billing.until(1)
    assert "did you mean globex?" in billing.tocsin(f"job dismiss {BILL} --part globx", code=3)
    assert await billing.listed() == [("failed", run_of(1), ("globex",))]


@pytest.mark.parametrize(
    "verb", ["job dismiss pay/a --part globex", "job repair pay/a --yes --no-wait"]
)
async def test_a_hang_that_a_person_ended_does_not_delay_the_next_report(nights, verb):
    await nights.job("a", "0 1 1,5 * *", listed=True)
    nights.hanging.add("a 01T01 globex")
    await nights.to("03T01:05")
    nights.hanging.clear()
    nights.tocsin(verb)
    await nights.to("03T01:10")
    assert await nights.listed() == []
    await nights.job("a", "0 1 1,5 * *", listed=True, queue="unserved")
    await nights.to("05T02:30")
    assert await nights.listed() == ["a 05T01: stuck"]


async def test_cancelling_a_hung_part_of_a_tolerant_run_does_not_delay_the_next_report(nights):
    keys = {"handler": "each", "parts": {"listed": True}, "tolerate": 1}
    await nights.job("a", "0 1 1,5 * *", **keys)
    nights.hanging.add("a 01T01 globex")
    await nights.to("03T01:05")
    nights.tocsin("run cancel pay/a/20270101T010000Z@globex")
    await nights.to("03T01:10")
    assert await nights.listed() == ["a 01T01 globex: tolerated (quiet)"]
    await nights.job("a", "0 1 1,5 * *", queue="unserved", **keys)
    await nights.to("05T02:30")
    assert "a 05T01: stuck" in await nights.listed()


@pytest.mark.parametrize("options", ["", "--from 2027-01-01", "--dry-run"])
async def test_a_dismissal_says_that_it_covers_times_that_are_not_listed(billing, options):
    billing.failing.add((1, "globex"))
    await billing.start(latest_only=True)
    await billing.until(2)
    assert "that are not listed" in billing.tocsin(f"job dismiss {BILL} {options}")
    plan = billing.tocsin(f"job repair {BILL} --from 2027-01-01 --dry-run")
    assert ("it was dismissed" in plan) == (options != "--dry-run")
