"""A handler in a process reads its upstream run through its worker."""

import pytest

from tests.worker import upstream_handlers
from tocsin import Job, RetryPolicy, Worker
from tocsin.testing import Cluster


@pytest.mark.slow
async def test_a_process_reads_several_pages_and_gets_the_errors():
    worker = Worker()

    @worker.handler
    async def meter(ctx, size):
        return "x" * size

    async with Cluster.embedded(patience=120) as cluster:
        await cluster.client.apply_job(Job(name="meter", handler="meter", parts=100))
        for name in "total", "missing":
            worker.add_handler(name, getattr(upstream_handlers, name), executor="process")
            once = RetryPolicy(max_attempts=1)
            job = Job(name=name, handler=name, after=["meter"], retry_policy=once)
            await cluster.client.apply_job(job)
        await cluster.serve(worker)
        await cluster.client.trigger("meter", args={"size": 16_000})
        await cluster.advance("1m")
        (total,) = await cluster.runs("total")
        (missing,) = await cluster.runs("missing")
    assert total.result_json == [16_000, 1_600_000]
    assert missing.attempts[0].error.kind == "ResultUnavailable"
