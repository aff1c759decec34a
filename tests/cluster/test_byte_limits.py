"""The byte limits, as users of the client, a worker and the CLI see them."""

import asyncio

import pytest

from tests.support import cluster as clusters
from tocsin import Job, Overloaded, RetryPolicy, Worker

TOTALS = "limits: {total_outputs: 1MiB, total_payloads: 1MiB, total_checkpoints: 1MiB, "


@pytest.fixture
def small(tmp_path, monkeypatch):
    monkeypatch.setattr(clusters, "SETTINGS", clusters.SETTINGS.replace("limits: {", TOTALS))
    with clusters.running(tmp_path, 1) as cluster:
        yield cluster


async def test_outputs_are_dropped_and_payloads_and_checkpoints_rejected(small):
    worker, stop = Worker(str(small.scratch.config)), asyncio.Event()

    @worker.handler
    async def talk(ctx):
        return "x" * 16_000

    @worker.handler
    async def save(ctx):
        try:
            await ctx.save_checkpoint_async(bytes(16_384), timeout=10)
        except Overloaded as error:
            return error.metadata["limit"]
        raise RuntimeError("a failed run keeps its checkpoint")

    async def run(handler, count):
        policy = RetryPolicy(max_attempts=1)
        await client.create_job(Job(name=handler, handler=handler, retry_policy=policy))
        return [await client.wait_run((await client.trigger(handler)).name) for _ in range(count)]

    async with small.client() as client:
        await small.leader(client)
        serving = asyncio.create_task(worker.serve(stop))
        try:
            first, *_, last = await run("talk", 70)
            saves = await run("save", 65)
        finally:
            stop.set()
            await serving
        assert [each.result_json for each in saves] == [None] * 64 + ["total_checkpoints"]
        old = await client.get_run(first.name, with_archived=False)
        assert (old.state, old.result, old.output_dropped) == ("SUCCEEDED", b"", True)
        assert old.attempts[0].output_dropped
        assert await client.get_run(last.name) == last

        for number in range(5):
            await client.create_job(Job(name=f"j{number}", handler="h", payload=bytes(200_000)))
        with pytest.raises(Overloaded) as raised:
            await client.create_job(Job(name="more", handler="h", payload=bytes(200_000)))
        assert raised.value.metadata["limit"] == "total_payloads"
        assert (await client.cluster_status()).warnings == ()

    assert "output dropped" in small.tocsin("run", "get", first.name).stdout
    output = small.tocsin("run", "output", first.name)
    assert (output.returncode, output.stdout) == (1, "")
    assert "limits.total_outputs" in output.stderr
