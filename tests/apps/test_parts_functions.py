"""`parts=function` on jobs and handlers."""

import asyncio
import itertools
import os
import re
from datetime import date
from uuid import UUID

import flask
import pytest

from tests.docs.pages import ROOT
from tests.support.listing_processes import async_worker, plain_worker
from tests.support.listings import run_once
from tocsin import Worker
from tocsin.errors import AttemptFailed, Cancelled
from tocsin.testing import Cluster, list_parts

pytestmark = pytest.mark.slow


def plain(day):
    return [day.day, flask.current_app.name, day.day]


def generator(day):
    yield from plain(day)


async def awaited(day):
    await asyncio.sleep(0)
    return plain(day)


async def async_generator(day):
    for name in plain(day):
        await asyncio.sleep(0)
        yield name


def plain_bill(ctx, day: date, region="eu"):
    return f"{ctx.part} {day}"


async def async_bill(ctx, day: date, region="eu"):
    return plain_bill(ctx, day)


def declared(lister, function=plain_bill, **options):
    worker = Worker(app="shop")
    job = worker.job("bill", parts=lister, args={"day": date(2027, 3, 9)}, **options)(function)
    return worker, job


@pytest.mark.parametrize("function", [plain_bill, async_bill])
@pytest.mark.parametrize(
    "lister", [plain, generator, awaited, async_generator, lambda day: async_generator(day=day)]
)
async def test_every_kind_of_function_lists_inside_the_hooks(lister, function):
    worker, _ = declared(lister, function)
    worker.use_flask(flask.Flask("store"))
    done = await run_once(worker)
    assert [run.result_json for run in done.parts.values()] == ["9 2027-03-09", "store 2027-03-09"]
    assert done.parent.state == "SUCCEEDED"


@pytest.mark.parametrize("worker", [plain_worker, async_worker])
async def test_the_listing_of_a_process_handler_has_a_process(worker):
    done = await run_once(worker)
    [(day, pid)] = [name.split("-") for name in done.parts]
    assert (day, done.parent.state) == ("9", "SUCCEEDED")
    assert int(pid) != os.getpid()


async def test_a_handler_with_a_parts_function_gives_its_job_listed_parts():
    worker = Worker()

    @worker.handler(parts=lambda context, region, tier: [context.attempt, region, tier])
    def bill(context, region, unused, tier="gold"): ...

    done = await run_once(worker, handler=bill, args={"region": "eu", "unused": 1})
    assert list(done.parts) == ["1", "eu", "gold"]


async def test_an_empty_list_succeeds_only_if_the_job_allows_it():
    assert (await run_once(declared(lambda: iter(()))[0])).error.kind == "parts-too-few"
    done = await run_once(declared(lambda: iter(()), min_parts=0)[0])
    assert (done.parent.state, done.parts) == ("SUCCEEDED", {})


async def test_only_skips_the_listing():
    done = await run_once(declared(lambda: 1 / 0)[0], only=["acme"])
    assert (done.parent.state, done.listing, list(done.parts)) == ("SUCCEEDED", None, ["acme"])


async def test_names_from_an_attempt_that_failed_halfway_never_run():
    def lister(ctx):
        yield f"attempt-{ctx.attempt}"
        if ctx.attempt == 1:
            raise ConnectionError("lost the database")

    assert list((await run_once(declared(lister)[0])).parts) == ["attempt-2"]


async def test_an_endless_generator_is_closed_before_the_hooks_and_not_retried():
    steps = []

    async def endless():
        try:
            for number in itertools.count():
                yield number
        finally:
            steps.append("closed")

    worker, _ = declared(endless)
    worker.after_attempt(lambda ctx, error: steps.append(error.kind))
    done = await run_once(worker)
    assert "item 10001, '10000', exceeds the limit of 10,000 names" in done.error.message
    assert steps == ["closed", "parts-invalid"]


async def test_a_handler_is_not_called_if_its_job_disagrees_about_parts():
    calls = []
    worker = Worker()
    worker.add_handler("without", calls.append)
    worker.add_handler("with", calls.append, parts=lambda: ["a"])
    done = await run_once(worker, handler="without", parts={"listed": True})
    assert (done.listing.state, done.listing.attempt_count) == ("PENDING", 0)
    done = await run_once(worker, handler="with")
    assert done.parent.attempts[-1].error.kind == "parts-missing"
    assert calls == []


async def test_full_lists_that_end_together_are_all_accepted():
    names = [f"{number:0128}" for number in range(4096)]
    together = asyncio.Barrier(10)

    async def lister():
        if await together.wait() == 0:
            await cluster.client.pause_queue("default")
        await together.wait()
        return names

    worker, _ = declared(lister, overlap="allow")
    worker.slots = together.parties
    async with Cluster.embedded(patience=60) as cluster:
        await cluster.serve(worker)
        await worker.sync_async()
        await cluster.client.trigger_many(["bill"] * together.parties)
        await cluster.advance("1s")
        assert [run.children.count for run in await cluster.runs("bill")] == [4096] * 10


@pytest.mark.parametrize(
    ("returned", "message"),
    [
        (None, "expected a list of names, got None"),
        ("acme", "got a value of type str"),
        ([(1,), (2,)], "item 1 is .* tuple.*only the ID of each row"),
        (["a", "b@example.com"], "item 2, 'b@example.com', is not a valid name.*list IDs"),
        (["a", "x-k3y12345678"], "item 2 contains a secret"),
        (["x " * 27 + "k3y12345678"], "item 1 contains a secret"),
    ],
)
def test_an_invalid_list_names_its_first_bad_item(returned, message, monkeypatch):
    monkeypatch.setenv("API_TOKEN", "k3y12345678")
    with pytest.raises(AttemptFailed, match=message) as caught:
        list_parts(declared(lambda: returned)[1])
    assert (caught.value.kind, caught.value.retryable) == ("parts-invalid", False)
    assert "k3y" not in str(caught.value)


class Table:
    """Like a pandas DataFrame, it iterates over the names of its columns."""

    columns = ("id",)

    def __iter__(self):
        return iter(self.columns)


def test_a_table_is_no_list():
    with pytest.raises(AttemptFailed, match=r"got a table.*one column") as caught:
        list_parts(declared(Table)[1])
    assert caught.value.kind == "parts-invalid"


def test_a_query_with_a_method_called_columns_is_no_table():
    class Query(list):
        def columns(self): ...

    assert list_parts(declared(lambda: Query([7]))[1]).result == ["7"]


def test_an_id_may_resemble_a_piece_of_a_secret(monkeypatch):
    monkeypatch.setenv("API_TOKEN", "k3y12345678")
    _, job = declared(lambda: [12345678, UUID(int=1)])
    assert list_parts(job).result == ["12345678", str(UUID(int=1))]


def test_a_function_that_was_asked_to_stop_has_no_list():
    _, job = declared(lambda ctx: [] if ctx.stopped else ["a"])
    with pytest.raises(Cancelled):
        list_parts(job, stopped=Cancelled("test"))


@pytest.mark.parametrize(
    ("lister", "options", "message"),
    [
        (lambda db: [], {}, "needs 'db': it can take only ctx and the handler's own arguments"),
        (generator(None), {}, "without calling it"),
        (lambda: ["a"], {"executor": "process"}, "top level of a module"),
    ],
)
def test_mistakes_are_reported_at_the_declaration(lister, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        declared(lister, **options)


def guide_block(name, containing):
    page = (ROOT / f"docs/guide/{name}.md").read_text()
    return next(each for each in re.findall(r"(?s)```python\n(.*?)```", page) if containing in each)


def test_the_guide_quotes_the_billing_example():
    assert guide_block("parts", "def bill") in (ROOT / "examples/nightly_billing.py").read_text()


async def test_a_handler_waits_for_other_runs_on_a_worker_with_one_slot():
    worker = Worker(app="shop", slots=1)
    exported = []

    @worker.job(overlap="allow")
    def export(region: str):
        exported.append(region)

    async with Cluster.embedded() as cluster:
        names = {"worker": worker, "export": export, "client": cluster.sync_client()}
        exec(guide_block("pipelines", "Snooze"), names)  # noqa: S102
        await cluster.serve(worker)
        await worker.sync_async()
        await cluster.client.trigger("close_books")
        await cluster.advance("2m")
        (run,) = await cluster.runs("close_books")
    assert (run.state, run.snooze_count, sorted(exported)) == ("SUCCEEDED", 1, ["eu", "us"])
