"""A run's page and `run get` name the parts that keep the run from succeeding."""

import re
from datetime import timedelta

import pytest

from tests.support.dashboard import FOREVER_S
from tests.web.test_failures import site  # noqa: F401
from tocsin import Job, Permanent, RetryPolicy, Worker

# ruff: noqa: F811

HOUR = timedelta(hours=1)


@pytest.fixture
def bill(site):
    """Starts a run of listed parts, and returns its name once only its hung parts are running."""

    async def start(count, *, hung=(), failing=(), retrying=(), slots=500):
        async def customers(ctx):
            return [f"c{number:05}" for number in range(count)]

        async def charge(ctx):
            number = int(ctx.part[1:])
            if number in hung:
                await site.cluster.sleep(FOREVER_S)
            if number in failing:
                raise Permanent("declined")
            if number in retrying:
                raise RuntimeError("try later")

        worker = Worker(slots=slots)
        worker.add_handler("bill", charge, parts=customers)
        await site.cluster.serve(worker)
        policy = RetryPolicy(max_attempts=2, initial_backoff=HOUR, max_backoff=HOUR)
        job = Job(name="bill", handler="bill", parts=["_list"], retry_policy=policy)
        await site.client.apply_job(job)
        run = await site.client.trigger("bill")
        await site.cluster.advance(30)
        return run.name

    return start


async def rows(site, run):
    page = await site.page(f"/runs/{run}")
    return re.findall(r'(?s)class="name" [^>]*@\w+">([\w ]+)</a>.*?class="badge \w+">(\w+)', page)


def field(site, run, name):
    return re.search(rf"(?m)^{name}:? +(.*)", site.tocsin(f"run get {run}").stdout)[1]


@pytest.mark.parametrize("count", [40, pytest.param(10_000, marks=pytest.mark.slow)])
async def test_the_one_running_part_is_named_first(site, bill, count):
    run = await bill(count, hung=[13])
    assert f"{count - 1} succeeded" in field(site, run, "children")
    assert field(site, run, "unfinished") == "c00013"
    first, *others = await rows(site, run)
    assert first == ("c00013", "Running")
    assert [state for _, state in others] == ["Succeeded"] * 19


async def test_many_failed_and_retrying_parts_do_not_hide_the_running_one(site, bill):
    run = await bill(80, failing=range(30), retrying=range(30, 60), hung=[70])
    assert re.fullmatch(r"c00070, c00030, .* and 21 more", field(site, run, "unfinished"))
    states = [state for _, state in await rows(site, run)]
    assert states == ["Failed"] * 10 + ["Running"] + ["Retrying"] * 9


async def test_parts_that_wait_come_after_those_that_run(site, bill):
    run = await bill(5, hung=[2], slots=1)
    assert field(site, run, "unfinished") == "c00002, c00003, c00004"
    states = [state for _, state in await rows(site, run)]
    assert states == ["Running", "Pending", "Pending"] + ["Succeeded"] * 3  # with the listing


async def test_a_cancelled_part_is_named(site, bill):
    run = await bill(40, retrying=[13])
    await site.client.cancel_runs([f"{run}@c00013"])
    await site.cluster.advance(5)
    assert field(site, run, "cancelled") == "c00013"
    assert (await rows(site, run))[0] == ("c00013", "Cancelled")


async def test_run_lists_count_the_parts_that_needed_a_retry(site):
    failing = {("acme", 1), ("globex", 1), ("globex", 2)}

    def charge(ctx):
        if (ctx.part, ctx.attempt) in failing:
            raise RuntimeError("try later")

    worker = Worker()
    worker.add_handler("bill", charge, parts=lambda ctx: ["acme", "globex", "initech"])
    await site.cluster.serve(worker)
    await site.client.apply_job("bill", handler="bill", parts={"listed": True}, max_attempts=2)
    run = await site.client.trigger("bill")
    await site.cluster.advance(60)
    assert "1 retried" in site.tocsin("run list bill").stdout
    failing.clear()
    await site.client.repair_undone("default/bill")
    await site.cluster.advance(5)
    for command in "run list bill", f"run get {run.name}":
        assert re.search("(?s)SUCCEEDED.*2 (retried|after a retry)", site.tocsin(command).stdout)
    assert "2 retried" in await site.page("/runs")
    await site.run("bill")
    assert site.tocsin("run list bill").stdout.count("retried") == 1
