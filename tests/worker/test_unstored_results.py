"""Work whose result cannot be stored succeeds once, and reading the result fails."""

import asyncio

import pytest
from click.testing import CliRunner

from tocsin import ResultUnavailable, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster


@pytest.mark.parametrize(
    ("value", "reason"),
    [(object(), "not JSON"), (float("nan"), "not JSON"), ("x" * 16_384, "the limit is 16384")],
    ids=["object", "nan", "long"],
)
@pytest.mark.parametrize("is_async", [False, True])
async def test_the_work_is_not_repeated_and_every_reader_learns_why(value, reason, is_async):
    worker, calls = Worker(), []

    def send(ctx):
        calls.append(ctx.attempt)
        return value

    async def send_async(ctx):
        return send(ctx)

    worker.add_handler("send", send_async if is_async else send)
    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await cluster.client.apply_job("send", handler="send")
        triggered = await cluster.client.trigger("send")
        await cluster.advance("5m")
        await cluster.client.repair_undone("send")
        await cluster.advance("5m")
        assert calls == [1]

        awaited = await triggered.wait(check=True)
        for run in awaited, await cluster.client.get_run(awaited.name), *await cluster.runs("send"):
            with pytest.raises(ResultUnavailable, match=reason):
                _ = run.result_json

        settings = Settings(open_client=lambda _: cluster.sync_client())
        for command, code in ("get", 0), ("output", 1):
            arguments = ["run", command, awaited.name]
            shown = await asyncio.to_thread(CliRunner().invoke, cli, arguments, obj=settings)
            assert (shown.exit_code, reason in shown.output) == (code, True)


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_handler_that_returns_coroutines_has_not_done_its_work(is_nested):
    worker, coroutines = Worker(), [asyncio.sleep(0)]
    worker.add_handler("send", lambda ctx: {"sent": coroutines} if is_nested else coroutines)
    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await cluster.client.apply_job("send", handler="send")
        await cluster.client.trigger("send")
        await cluster.advance("5m")
        (run,) = await cluster.runs("send")
    coroutines[0].close()
    assert (run.state, run.attempts[-1].error.kind) == ("FAILED", "result-invalid")
