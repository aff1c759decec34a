"""Snoozed runs and the next timers over HTTP, in the dashboard and in `tocsin doctor`."""

import asyncio
import json
import re
from datetime import timedelta

from tests.cli.test_login import run
from tests.support.api import DEADLINE_S
from tests.support.web_cluster import web_cluster, working
from tests.web.test_job_json import call
from tocsin._specs.job_words import document_of
from tocsin.cli.doctor import _work
from tocsin.workers.shell import create_shell_worker
from tocsin_node.web.pages import job_form


async def text(site, path, body=None, **options):
    response = await site.http(path, body, **options)
    assert response.status == 200
    return response.content.decode()


async def test_a_viewer_gets_its_own_timers_in_order(tmp_path):
    async with web_cluster(tmp_path, secured=True) as site:
        for team, days in ("red", 2), ("red", 1), ("blue", 4), ("red", 3):
            await site.client.apply_job(f"{team}/a", handler="h", queue=team)
            options = {"delay": f"{days}d", "request_id": f"t{days}", "key": f"private{days}"}
            await site.client.trigger(f"{team}/a", **options)
        token = (await site.teams.user("viewer:red")).secret
        page = await text(site, "/jobs/red/a", token=token)
        for shown in (
            page.partition("Next timers")[2].partition("Recent runs")[0],
            await text(site, "/runs?q=sort%3Ddue", token=token),
            await text(site, "/v1/RunService/ListRuns", {"filter": "sort=due"}, token=token),
        ):
            assert list(dict.fromkeys(re.findall(r"manual-t(\d)", shown))) == list("123")
            assert "private" not in shown


async def test_an_endless_snooze_is_visible(tmp_path, monkeypatch):
    async with web_cluster(tmp_path, secured=True) as site:
        client, admin = site.client, site.cluster.admin_file
        keys = {"job": "red/a", "queue": "red", "command": "echo private; exit 75", "snooze": "1h"}
        await call(site, "CreateJob", keys)
        job = await client.get_job("red/a")
        document, _ = job_form.draft_of(job_form.form_of(document_of(job))).read()
        assert document.job.payload == job.payload

        name, woken = (await client.trigger("red/a")).name, None
        worker = create_shell_worker(credentials=admin, queues=["red"])
        async with working(worker), asyncio.timeout(DEADLINE_S):
            async for changes in client.watch_runs(filter="snoozed=true"):
                if any(each.snooze_count == 2 for each in changes.runs):
                    break
                if changes.runs and not woken:  # The watch also reports the waking.
                    woken = await client.reschedule_run(name, delay=0)
        token = (await site.teams.user("viewer:red")).secret
        for path, words in ("/runs", "2 snoozes since"), (f"/runs/{name}", "2 times since"):
            shown = await text(site, path, token=token)
            assert 'class="badge snoozed"' in shown
            assert words in shown
            assert "private" not in shown

        async def findings():
            done = await run("doctor", "-o", "json", "--credentials", admin)
            found = json.loads(done.stdout)["findings"]
            return [each["subject"] for each in found if each["check"] == "snoozes"]

        assert await findings() == []
        monkeypatch.setattr(_work, "LONG_SNOOZE", -timedelta(minutes=1))
        assert await findings() == ["red/a"]
