"""Stalled work in the commands and on the pages, against a real node."""

# ruff: noqa: F811 - the fixture is imported

import asyncio
import json

import pytest
from click.testing import CliRunner

from tests.support.api import DEADLINE_S
from tests.support.async_waiting import until
from tests.support.dashboard import asking
from tests.support.web_cluster import web_cluster, working
from tests.support.web_steps import ended, page, tocsin, web  # noqa: F401
from tocsin import Cron, Job, Param, Worker
from tocsin.cli import cli
from tocsin_node.leader.blocked import progress


async def waiting_run(web):
    await web.client.create_job(Job(name="red/digest", handler="old", queue="red"))
    return await web.client.trigger("red/digest", request_id="first")


@pytest.mark.parametrize(
    "edit",
    [
        "job update red/digest --handler new",
        "job create red/digest --handler new --queue red --update",
        "job apply -f -",
    ],
)
async def test_an_edit_takes_the_waiting_runs_along(web, edit):
    run = await waiting_run(web)
    stdin = "job: red/digest\nhandler: new\nqueue: red\n"
    for options in " --dry-run", "":
        assert "stranded" not in await tocsin(web, edit + options, stdin=stdin)
    assert (await ended(web, run)).state == "SUCCEEDED"


async def test_a_sync_takes_the_waiting_runs_along(web):
    def declaring(handler):
        worker = Worker(app="shop", queues=["red"])
        worker.job("red/digest", handler=handler, queue="red")(lambda: None)
        return worker

    await declaring("old").sync_async(web.client)
    run = await web.client.trigger("red/digest", request_id="first")
    assert "stranded" not in str(await declaring("new").sync_async(web.client))

    async def has_followed():
        return (await web.client.get_run(run.name)).handler == "new"

    await until(has_followed)


async def test_the_editor_strands_no_run_and_names_dependants(web):
    await waiting_run(web)
    form = {"job": "red/digest", "queue": "red", "what": "handler", "handler": "new"}
    form["etag"] = str((await web.client.get_job("red/digest")).etag)
    review = await page(web, "/editor/review", form)
    assert "stranded" not in review
    await web.client.update_job("red/digest", handler="new", after=["red/extract"])
    assert "red/digest would no longer be triggered" in await page(
        web, "/dialog", asking("JobService/DeleteJob", {"name": "red/extract"})
    )


async def test_blocked_work_appears_in_every_command_and_page(web):
    await waiting_run(web)
    await web.client.create_job(
        Job(name="red/load", handler="new", queue="red", after=["red/extract"])
    )
    await web.client.create_job(Job(name="blue/report", handler="h", queue="blue"))
    await web.client.pause_queue("blue")
    causes = {
        "red/digest": "no worker offers handler 'old' on queue 'red'",
        "red/load": "upstream job red/extract failed",
        "blue/report": "queue blue is paused",
    }
    lists = await tocsin(web, "job list"), await page(web, "/jobs")
    for job, cause in causes.items():
        # Without an occurrence to explain, the exit code is that of a missing argument.
        own = await tocsin(web, f"job explain {job}", code=2), await tocsin(web, f"job get {job}")
        for text in (*lists, *own, await page(web, f"/jobs/{job}")):
            assert cause in text.lower()
        # On the overview, the job that a failure blocks is listed below that failure.
        shown = f'blocks</small><a href="/jobs/{job}">' if job == "red/load" else cause
        assert shown in (await page(web, "/")).lower()
    assert causes["red/digest"] in (await page(web, "/queues")).lower()


async def test_a_team_is_shown_its_workers_and_the_role_that_output_needs(web):
    run = (await web.client.get_job("red/extract")).last_run
    for role, workers in (("viewer:red", "1 worker"), ("viewer:blue", "0 workers")):
        assert workers in await tocsin(web, "cluster status", user=await web.teams.user(role))
    hidden = await tocsin(web, f"run output {run}", user=await web.teams.user("viewer:red"))
    assert hidden == f"the output of {run} is hidden: reading it needs the role operator:red\n"
    shown = await tocsin(web, f"run output {run}", user=await web.teams.user("operator:red"))
    assert shown.endswith("failed with Permanent:\nno\n")


async def test_doctor_finds_a_closed_web_port_an_extra_root_admin_and_a_missing_handler(tmp_path):
    async def findings(*checks):
        arguments = ["doctor", "-o", "json", "--credentials", str(web.cluster.admin_file)]
        result = await asyncio.to_thread(CliRunner().invoke, cli, arguments)
        found = json.loads(result.stdout)["findings"]
        return {
            (each["level"], each["check"], each["subject"])
            for each in found
            if each["check"] in checks and each["level"] != "ok"
        }

    async def expect(*expected):
        async with asyncio.timeout(DEADLINE_S):
            while (found := await findings("web", "admins", "blocked")) != set(expected):
                print(found)

    async with web_cluster(tmp_path, 3, secured=True) as web:
        worker = Worker(credentials=web.cluster.admin_file, queues=["red"])
        worker.handler("new")(lambda ctx: None)
        async with working(worker):
            await expect()
            await waiting_run(web)
            await web.stop_web("n3")
            admins = web.cluster.servers["n2"].root_admins
            extra = admins.hashes | {b"x" * 32}
            admins._load, admins.current = lambda: extra, extra
            await expect(
                ("warning", "web", "n1"),
                ("warning", "web", "n2"),
                ("warning", "admins", "cluster"),
                ("warning", "blocked", "red"),
            )


async def test_the_editor_warns_that_a_deploy_replaces_the_edit(web):
    job = Job(name="red/digest", handler="h", queue="red", labels={"tocsin.app": "shop"})
    await web.client.create_job(job)
    assert "shop; its next deploy replaces this edit" in await page(web, "/jobs/red/digest/edit")


async def test_timers_are_shown_apart_from_a_backlog_and_without_a_warning(web):
    await web.client.create_job(Job(name="red/digest", handler="new", queue="red"))
    run, _ = [await web.client.trigger("red/digest", delay="1h") for _ in range(2)]
    for path in "/jobs/red/digest", f"/runs/{run.name}":
        text = await page(web, path)
        assert "or later:" in text
        assert '<p class="notice warning' not in text
        assert 'id="outcome" class="notice warning' not in text
    await web.client.pause_queue("red")
    await web.client.trigger("red/digest")
    assert '<p class="notice warning' in await page(web, "/jobs/red/digest")
    assert "1 waiting · 2 for later" in await page(web, "/")
    assert "1 · 2 for later" in await page(web, "/queues")


async def test_a_delayed_run_offers_to_start_now(web):
    await web.client.create_job(Job(name="red/digest", handler="h", queue="red"))
    run = await web.client.trigger("red/digest", delay="1h")
    assert "RunService/RescheduleRun" in await page(web, f"/runs/{run.name}")
    await web.client.reschedule_run(run.name, delay=0)
    assert "RunService/RescheduleRun" not in await page(web, f"/runs/{run.name}")


async def test_the_review_warns_and_the_pages_show_parameters(web):
    form = {"job": "red/digest", "queue": "red", "what": "handler", "handler": "h"}
    form |= {"when": "cron", "cron": "0 0 * * *"}
    form["more"] = "params: {python: 3.10, day: {type: date, default: today}}"
    review = await page(web, "/editor/review", form)
    assert "params.python: 3.10 is read as the number 3.1" in review
    params = [Param("day", "date", default="today")]
    await web.client.create_job(Job(name="red/digest", handler="h", queue="red", params=params))
    assert "Leave it empty for the day of the run" in await page(web, "/jobs/red/digest/trigger")
    first, second = [
        await web.client.trigger("red/digest", params={"day": f"2020-01-0{day}"}) for day in (1, 2)
    ]
    found = await page(web, "/runs?q=param.day%3D2020-01-02")
    assert (first.name in found, second.name in found) == (False, True)


async def test_a_run_that_holds_up_its_job_is_named_with_its_fix(web, monkeypatch):
    monkeypatch.setattr(progress, "FLOOR_MS", 0)
    await web.client.create_job(Job(name="red/stock", handler="later", queue="red"))
    run = await web.client.trigger("red/stock")
    async with asyncio.timeout(DEADLINE_S):
        while (await web.client.get_run(run.name)).state != "RETRY_WAIT":
            await asyncio.sleep(0.02)
    await web.client.trigger("red/stock")
    fix = f"tocsin job repair red/stock --run {run.name}"
    for path in ("/", "/jobs/red/stock"):
        text = await page(web, path)
        assert f'href="/runs/{run.name}"' in text
        assert "Holds up the job\u2019s later runs" in text
    assert text.count(">Repair</button>") == text.count('<li class="entry">') == 1
    assert '<p class="notice warning' not in text
    assert f"run {run.name} has held up" in await page(web, "/jobs")
    assert fix in await tocsin(web, "doctor")


async def test_a_missing_handler_shows_before_its_run_is_due(web):
    job = Job(name="red/backup", handler="gone", queue="red", schedules=[Cron("0 0 29 2 *")])
    await web.client.create_job(job)
    for path in ("/", "/jobs", "/jobs/red/backup"):
        assert "o worker offers handler 'gone'" in await page(web, path)
    assert "blocks red/backup" in await tocsin(web, "doctor")
