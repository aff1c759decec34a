"""One team's costly pages delay neither another team's calls nor the log store."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import jinja2
import pytest

from tests.support.api import DEADLINE_S, until
from tests.support.web_cluster import web_cluster
from tocsin_node.web import api
from tocsin_node.web.pages import history

pytestmark = pytest.mark.slow

PAGES = 6


async def test_a_team_with_slow_pages_keeps_no_thread_from_the_others(tmp_path, monkeypatch):
    async with web_cluster(tmp_path, secured=True, more="archive: {enabled: true}\n") as web:
        red, blue = [await web.teams.user(f"editor:{team}") for team in ("red", "blue")]
        await red.create("red/a")
        assert await web.teams.server.group.archive.flush(DEADLINE_S)
        began, may_end = threading.Event(), threading.Event()

        def slow(change):
            began.set()
            may_end.wait(2 * DEADLINE_S)
            return []

        monkeypatch.setattr(history, "history_lines", slow)
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        loads = [web.http("/jobs/red/a/history", token=red.secret) for _ in range(PAGES)]
        pages = asyncio.gather(*loads)
        try:
            await until(began.is_set)
            async with asyncio.timeout(DEADLINE_S / 2):
                await asyncio.to_thread(int)  # as the log store does
                job = {"job": "blue/b", "command": "true", "queue": "blue", "allowMissing": True}
                update = await web.http("/v1/JobService/UpdateJob", job, token=blue.secret)
                page = await web.http("/jobs?namespace=blue", token=blue.secret)
            assert (update.status, page.status) == (200, 200)
        finally:
            may_end.set()
            statuses = [response.status for response in await pages]
        assert statuses == [200] * PAGES


async def test_pages_and_large_responses_are_written_off_the_event_loop(tmp_path, monkeypatch):
    threads = []

    def noting(function):
        def noted(*args, **keywords):
            threads.append(threading.current_thread())
            return function(*args, **keywords)

        return noted

    async with web_cluster(tmp_path) as web:
        await web.client.apply_job("a", handler="h", payload=b"x" * 50_000)
        monkeypatch.setattr(jinja2.Template, "render", noting(jinja2.Template.render))
        monkeypatch.setattr(api, "_to_json", noting(api._to_json))
        assert (await web.http("/jobs")).status == 200
        assert (await web.http("/v1/JobService/GetJob", {"name": "default/a"})).status == 200
    assert len(threads) == 2
    assert threading.current_thread() not in threads
