"""A job is undone until its failed run succeeds, and a hung run is linked."""

import asyncio
import re

from tests.support.dashboard import FOREVER_S
from tests.web.test_failures import ONCE, problems, site, text  # noqa: F401
from tocsin import Cron, Job, Worker

# ruff: noqa: F811

PAGE = "/jobs/default/ingest"


async def trigger(site, count=1, **options):
    names = [(await site.client.trigger("ingest", **options)).name for _ in range(count)]
    await site.cluster.advance(1)
    return names


async def test_a_job_is_undone_until_its_failed_run_succeeds(site):
    await site.create("ingest", **ONCE)
    failed = await trigger(site)
    site.failing.clear()
    for is_undone in True, False:
        await trigger(site)
        await site.client.cancel_runs(await trigger(site, delay="1h"))
        assert ('<li class="entry">' in await site.page("/")) is is_undone
        assert (PAGE in await site.page("/jobs?show=undone")) is is_undone
        assert (" undone</span>" in await site.page(PAGE)) is is_undone
        await site.client.retry_runs(failed, check=False)
        await site.cluster.advance(1)


async def test_a_hung_run_is_linked_and_its_cancellation_is_explained(site):
    worker, released = Worker(), asyncio.Event()

    @worker.handler
    async def hang(ctx):
        try:
            await site.cluster.sleep(FOREVER_S)
        finally:
            await released.wait()

    await site.cluster.serve(worker)
    await site.client.apply_job(Job(name="ingest", handler="hang", schedules=[Cron("0,1 * * * *")]))
    hung = "default/ingest/20250301T010000Z"
    try:
        await site.cluster.advance("4m")
        for path in PAGE, "/runs/default/ingest/20250301T010100Z":
            assert f'aits for run <a href="/runs/{hung}">' in await site.page(path)
        assert '<i class="cell leased"></i>Running' in await site.page(PAGE)
        assert (await problems(site))[0].startswith("Late Due and not started")
        await site.client.cancel_runs([hung])
        page = await site.page(f"/runs/{hung}")
        assert text(re.search("<h1>.*</h1>", page)[0]).endswith("Cancelling")
        assert "about a minute" in page
        assert "Cancelled by request" not in page
    finally:
        released.set()
