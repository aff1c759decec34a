"""A triggered run that a policy has cancelled is undone work once its job lacks that policy."""

import pytest

from tests.support.bounds import lowered
from tests.support.nights import HOURLY, nights  # noqa: F401
from tocsin import Worker

# ruff: noqa: F811

QUIET_ROW = ["a -: skipped (quiet)"]


async def replaced(nights, **keys):
    """Returns a triggered run of `pay/a` that `cancel_running` has stopped."""
    await nights.job("a", HOURLY, overlap="cancel_running", **keys)
    nights.hanging |= {"a -", "a - globex", "a - web1"}
    run = await nights.client.trigger("pay/a", key="order-7")
    await nights.to("01T01:05")
    assert (await nights.client.get_run(run.name)).state == "CANCELLED"
    nights.hanging.clear()
    nights.done.clear()
    return run.name


async def lapsed(nights, **keys):
    """Returns a triggered run of `pay/a` that has missed its start deadline."""
    await nights.job("a", "", start_deadline="10m", **keys)
    return await lapse(nights, key="order-7")


async def lapse(nights, **options):
    await nights.client.pause_queue("default")
    run = await nights.client.trigger("pay/a", **options)
    await nights.cluster.advance("21m")
    await nights.client.resume_queue("default")
    assert (await nights.client.get_run(run.name)).state == "CANCELLED"
    return run.name


either_policy = pytest.mark.parametrize("cancelled", [replaced, lapsed])


@either_policy
async def test_a_team_that_keeps_its_policy_sees_nothing(nights, cancelled):
    run = await cancelled(nights)
    job = await nights.client.get_job("pay/a")
    assert (await nights.listed(), job.undone_count, job.quiet_undone_count) == ([], 0, 0)
    assert (await nights.client.repair_undone("pay/")).steps == ()
    await nights.client.pause_queue("default")
    await nights.client.retry_runs([run])
    await nights.client.cancel_runs([run])
    assert await nights.listed() == []


@either_policy
async def test_after_a_rollback_only_a_repair_that_names_the_run_starts_it(nights, cancelled):
    run = await cancelled(nights)
    await nights.job("a", "")
    job = await nights.client.get_job("pay/a")
    assert (await nights.listed(), job.undone_count, job.quiet_undone_count) == (QUIET_ROW, 0, 1)
    command = f"job repair pay/a --run {run}"
    assert command in nights.tocsin("job repair pay/ --relist")
    assert command in nights.tocsin("job list pay/ --undone")
    await nights.to("01T01:30")
    assert nights.done == []
    nights.tocsin(f"{command} --no-wait")
    await nights.to("01T01:40")
    assert (nights.done, await nights.listed()) == (["a -"], [])


@pytest.mark.parametrize(("deadline", "expected"), [("5m", []), ("1h", QUIET_ROW)])
async def test_only_a_longer_deadline_lists_the_run(nights, deadline, expected):
    await lapsed(nights)
    await nights.job("a", "", start_deadline=deadline)
    assert await nights.listed() == expected


async def test_the_repair_of_a_replaced_run_repeats_no_part(nights):
    run = await replaced(nights, listed=True)
    await nights.job("a", "", listed=True)
    assert await nights.listed() == ["a - globex: skipped (quiet)"]
    await nights.client.repair_undone("pay/a", run=run)
    await nights.to("01T01:30")
    assert (nights.done, await nights.listed()) == (["a - globex"], [])


async def test_a_run_is_listed_if_the_policy_has_cancelled_it_on_one_host(nights):
    worker = Worker(host="web1")
    worker.add_handler("on-host", nights.work)
    await nights.cluster.serve(worker)
    keys = {"handler": "on-host", "each_host": True}
    await replaced(nights, **keys)
    assert await nights.listed() == []
    await nights.job("a", "", **keys)
    assert [(row.kind, row.quiet) for row in await nights.client.list_undone()] == [
        ("skipped", True)
    ]


@pytest.mark.parametrize("how", ["retry", "key", "dismissal"])
async def test_a_run_that_was_settled_under_the_policy_is_never_listed(nights, how):
    run = await lapsed(nights)
    if how == "retry":
        await nights.client.retry_runs([run])
    elif how == "key":
        await nights.client.cancel_by_key("pay/a", "order-7")
    else:
        nights.tocsin("job dismiss pay/a")
    await nights.to("01T01:30")
    await nights.job("a", "")
    assert await nights.listed() == []


async def test_an_evicted_run_stays_listed_until_it_is_dismissed(nights):
    run = await lapsed(nights, keep_runs=1)
    await nights.client.trigger("pay/a")
    await nights.to("01T01:30")
    await nights.job("a", "")
    (row,) = await nights.client.list_undone()
    assert row.run == run
    assert "its run is gone" in row.fix
    nights.tocsin(f"job dismiss pay/a --run {run}")
    assert await nights.listed() == []


async def test_older_runs_become_a_count_for_each_policy_and_displace_no_other_row(nights):
    bounds = {"CANCELLED_MAX": 2, "ENTRIES_MAX": 1}
    with lowered({f"rules.undone_work.undone.{name}": low for name, low in bounds.items()}):
        nights.broken.add("a 01T01")
        await nights.job("a", latest_only=False)
        await nights.to("01T01:30")
        for deadline in "20m", "20m", "10m", "10m", "10m", "10m", "10m":
            await nights.job("a", start_deadline=deadline)
            await lapse(nights)
    assert await nights.listed() == ["a 01T01: failed"]
    await nights.job("a", start_deadline="20m")
    rows = [(row.kind, row.count, row.quiet) for row in await nights.client.list_undone()]
    assert rows == [("failed", 1, False), ("older", 3, True), *[("skipped", 1, True)] * 2]
    plan = await nights.client.repair_undone("pay/a", validate_only=True)
    assert [step.action for step in plan.steps] == ["retry", "leave", "leave", "leave"]
