"""What a retried handler triggers, and what someone who is used to Celery is told."""

import logging
from datetime import UTC, datetime, timedelta

import pytest

from tocsin import Context, RunState, Worker
from tocsin.errors import InvalidArgument, RetryLater, SyncError
from tocsin.testing import Cluster, run_handler


@pytest.fixture
async def cluster():
    async with Cluster.embedded() as found:
        yield found


@pytest.fixture
def worker():
    return Worker(app="shop")


async def start(cluster, worker):
    await worker.sync_async(cluster.client)
    await cluster.serve(worker)


async def test_a_retry_that_resumes_its_work_loses_no_equal_trigger(cluster, worker):
    """Both attempts send the same trigger once, so nothing but a request ID may merge them."""
    unread, stored, indexed = ["a", "b"], [], []

    @worker.job
    async def reindex(shop_id: int):
        indexed[:] = stored

    @worker.job
    async def load(ctx: Context):
        while unread:
            stored.append(unread.pop(0))
            await cluster.client.trigger("reindex", args={"shop_id": 7})
            if ctx.attempt == 1:
                raise ConnectionError

    await start(cluster, worker)
    await cluster.client.trigger("load")
    await cluster.advance("5m")
    assert indexed == ["a", "b"]


async def test_a_repeat_from_a_handler_succeeds_after_its_run_has_left_memory(cluster, worker):
    sent, answers = [], []

    @worker.job(keep_runs=1)
    async def welcome(user_id: int):
        sent.append(user_id)

    @worker.job(retry_initial="1m")
    async def order(ctx: Context):
        run = await welcome.using(cluster.client, request_id="welcome-7").trigger_async(7)
        answers.append((run.name, run.repeated, run.state))
        if ctx.attempt == 1:
            raise ConnectionError

    await start(cluster, worker)
    run = await cluster.client.trigger("order")
    for other in (8, 9):
        await cluster.advance("5s")
        await welcome.using(cluster.client).trigger_async(other)
    await cluster.advance("10m")
    assert (await cluster.client.get_run(run.name)).state is RunState.SUCCEEDED
    assert answers[1:] == [("default/welcome/manual-welcome-7", True, RunState.UNKNOWN)]
    assert sent == [7, 8, 9]


@pytest.mark.parametrize("options", [{}, {"key": "k"}])
@pytest.mark.parametrize("args", [None, {"user_id": 7}])
async def test_a_repeat_with_another_time_names_the_first_run(cluster, args, options):
    client, at = cluster.client, datetime.now(UTC)
    for job in ("remind", "welcome"):
        await client.apply_job(job, handler="h")
    first = await client.trigger("remind", request_id="r7", delay="1h", args=args, **options)
    with pytest.raises(InvalidArgument) as refused:
        await client.trigger("remind", request_id="r7", at=at, args=args, **options)
    assert refused.value.reason == "REQUEST_ID_REUSED"
    assert f"has already taken effect, as run {first.name}" in str(refused.value)
    assert "new id" not in str(refused.value)
    with pytest.raises(InvalidArgument, match="jobs share ids") as refused:
        await client.trigger("welcome", request_id="r7")
    assert "taken effect, as run" not in str(refused.value)


@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("countdown", "use delay="),
        ("eta", "use at="),
        ("expires", "start_deadline="),
        ("link", "after=.*ctx.upstream"),
        ("link_error", ":failure"),
        ("rate_limit", r"@worker.job\(rate="),
        ("queue", r"@worker.job\(queue="),
        ("task_id", "request_id="),
    ],
)
def test_an_option_of_apply_async_names_its_equivalent(worker, option, advice):
    @worker.job
    def welcome(user_id: int): ...

    with pytest.raises(TypeError, match=f"{option} is not an option of a trigger; .*{advice}"):
        welcome.using(**{option: 1})
    with pytest.raises(TypeError, match=f"{option} is not an option of a trigger; .*{advice}"):
        welcome.trigger(7, **{option: 1})


def test_a_function_may_have_an_argument_with_the_name_of_a_celery_option(worker):
    @worker.job
    def share(link: str): ...

    assert share.payload(link="/7") == b'{"link": "/7"}'
    share.prepare(link="/7")


async def test_a_follower_that_takes_the_result_as_an_argument_is_sent_to_upstream(cluster, worker):
    @worker.job
    def scan(image: int): ...

    @worker.job(after=[scan])
    def convert(path: str): ...

    with pytest.raises(SyncError, match=r"'path'; .*take ctx and read ctx.upstream.result"):
        await worker.sync_async(cluster.client)


@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("acks_late", "is always retried"),
        ("reject_on_worker_lost", "is always retried"),
        ("ignore_result", "return None"),
        ("retry_kwargs", "max_attempts"),
    ],
)
def test_a_common_option_of_a_celery_task_names_its_equivalent(worker, option, advice):
    with pytest.raises(ValueError, match=f"{option}: not an option; .*{advice}"):

        @worker.job(**{option: True})
        def welcome(user_id: int): ...


@pytest.mark.parametrize(("name", "advice"), [("retry", "RetryLater"), ("request", "ctx.attempt")])
def test_an_attribute_of_a_bound_task_names_its_equivalent(name, advice):
    with pytest.raises(AttributeError, match=advice):
        run_handler(lambda ctx: getattr(ctx, name))


@pytest.mark.parametrize("method", ["s", "si", "signature"])
def test_a_signature_names_the_equivalents_of_a_canvas(worker, method):
    @worker.job
    def welcome(user_id: int): ...

    with pytest.raises(AttributeError, match=r"after=\[welcome\].*welcome.trigger_many.*parts="):
        getattr(welcome, method)(7)


def test_a_rate_limit_is_called_rate(worker):
    with pytest.raises(ValueError, match="use rate, which counts the starts on all workers"):

        @worker.job(rate_limit="10/m")
        def welcome(user_id: int): ...


async def test_a_new_run_says_how_to_get_its_result(cluster, worker):
    @worker.job
    async def double(number: int):
        return 2 * number

    await start(cluster, worker)
    run = await double.using(cluster.client).trigger_async(4)
    with pytest.raises(AttributeError, match=r"use wait\(check=True\).result_json"):
        run.get()
    with pytest.raises(AttributeError, match="use name"):
        _ = run.id
    with pytest.raises(AttributeError, match="no attribute 'other'"):
        _ = run.other
    with pytest.raises(RuntimeError, match=r"had not ended.*wait\(check=True\).result_json"):
        _ = run.result_json
    assert (await run.wait(check=True)).result_json == 8


async def test_a_filter_by_a_functions_name_names_its_handler(cluster, worker, caplog):
    @worker.job
    async def thumbnail(image: str): ...

    await worker.sync_async(cluster.client)
    assert [run async for run in cluster.client.list_runs(filter="handler=shop.thumbnail")] == []
    assert "matches nothing" not in caplog.text
    assert [job async for job in cluster.client.list_jobs(filter="handler=thumbnail")] == []
    assert "the handler of default/thumbnail is shop.thumbnail" in caplog.text


async def test_an_empty_namespace_is_not_taken_for_a_job_but_names_it(cluster, caplog):
    await cluster.client.apply_job("welcome", handler="h")
    assert [job async for job in cluster.client.list_jobs("welcome")] == []
    assert [run async for run in cluster.client.list_runs("welcome")] == []
    assert "welcome is read as a namespace; for the job, write default/welcome" in caplog.text


async def test_retry_later_without_a_message_gives_a_reason(cluster, worker, caplog):
    @worker.job
    async def hook():
        raise RetryLater(timedelta(seconds=90))

    await start(cluster, worker)
    with caplog.at_level(logging.WARNING):
        await cluster.client.trigger("hook")
        await cluster.advance("1s")
    assert "attempt 1 failed: the handler asked for a retry in 90 s or later" in caplog.text
