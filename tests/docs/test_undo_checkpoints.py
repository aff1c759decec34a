"""The steps that the reference gives for a checkpoint that bad code has saved."""

import shlex

import pytest
from click.testing import CliRunner

from tocsin import Permanent, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster


def tocsin(cluster, line, exit_code=0):
    settings = Settings(open_client=lambda _: cluster.sync_client())
    result = CliRunner().invoke(cli, shlex.split(line), obj=settings)
    assert result.exit_code == exit_code, result.output
    return result


@pytest.mark.parametrize("is_cleared", [False, True])
@pytest.mark.parametrize("error", [RuntimeError, Permanent])
async def test_only_cancelling_a_run_drops_its_checkpoint(error, is_cleared):
    worker, calls = Worker(app="shop", namespace="shop"), []

    @worker.job(max_attempts=3)
    async def export(ctx):
        calls.append((ctx.checkpoint or b"", ctx.idempotency_key))
        if len(calls) == 1:
            await ctx.save_checkpoint_async(b"wrong")
            await cluster.client.pause_queue("shop", kind="NAMESPACE")
            raise error("bad code")

    async with Cluster.embedded(now="2027-03-10T00:00:00Z") as cluster:
        await worker.sync_async(cluster.client)
        await cluster.serve(worker)
        run = (await cluster.client.trigger("shop/export")).name
        await cluster.advance("1m")
        await worker.sync_async(cluster.client)
        if error is Permanent:
            tocsin(cluster, f"run retry {run} --current")
        if is_cleared:
            tocsin(cluster, f"run cancel {run}")
            tocsin(cluster, f"run retry {run} --current")
        tocsin(cluster, "namespace resume shop")
        await cluster.advance("1h")
    key = calls[0][1]
    assert calls == [(b"", key), (b"" if is_cleared else b"wrong", key)]
