"""How the pages show failures and blocked work, and what they offer to do about them."""

import asyncio
import json
import re
import threading
from datetime import timedelta

import pytest

from tests.support.dashboard import Pages, dashboard
from tocsin import Cron, Job, Notify, Permanent, RetryPolicy, Worker
from tocsin.v1 import job_pb2, overview_pb2
from tocsin_node.service import _scans
from tocsin_node.web.pages import overview

ONCE = {"retry_policy": RetryPolicy(max_attempts=1)}
ONE, TWO = "2025-03-01T01:00:00Z", "2025-03-01T02:00:00Z"
REPAIR = "Repair", "JobService/RepairUndone", {"parent": "default/ingest"}


@pytest.fixture
async def site(monkeypatch):
    monkeypatch.setattr(_scans, "QUICK_MS", 10**9)  # never answer from an earlier scan
    async with dashboard(monkeypatch, "2025-03-01T00:59:00Z") as (cluster, url):
        site, worker = Pages(cluster, url), Worker()
        worker.add_handler("work", site.work)
        await cluster.serve(worker)
        site.failing.add("ingest")
        yield site


def text(markup):
    return " ".join(re.sub(r"<[^>]*>", " ", markup).split())


async def problems(site):
    listed = re.search(r'(?s)<ul class="attention">.*?</ul>', await site.page("/"))[0]
    return [text(row) for row in re.findall(r"(?s)<li>.*?</li>", listed)]


async def main_button(site, job):
    heading = re.search(
        r'(?s)id="heading".*?id="content"', await site.page(f"/jobs/default/{job}")
    )[0]
    button = r"""class="button primary" data-rpc="(.*?)" data-body='(.*?)'.*>(.*?)</b"""
    ((rpc, body, label),) = re.findall(button, heading)
    return label, rpc, json.loads(body)


async def pipeline(site):
    await site.create("ingest", schedules=[Cron("0 1,2 * * *")], **ONCE)
    await site.create("report", schedules=[Cron("1 2 * * *")], needs=["ingest"])
    await site.cluster.advance("2m")


def repair(label, first, last):
    body = {"parent": "default/ingest", "fromTime": first, "toTime": last}
    return label, REPAIR[1], body


async def test_a_failed_time_is_offered_for_as_long_as_it_blocks_a_job(site):
    await pipeline(site)
    assert await main_button(site, "ingest") == REPAIR
    page = await site.page("/jobs/default/ingest")
    assert "broken" in re.search(r'(?s)<li class="entry">.*?</li>', page)[0]
    assert page.count(">Repair</button>") == 1
    site.failing.clear()
    await site.cluster.advance("61m")
    assert await main_button(site, "ingest") == REPAIR
    page = text(await site.page("/jobs/default/ingest"))
    assert "Blocks default/report 1 run waiting" in page
    site.tocsin(f"job repair ingest --from {ONE} --to {ONE}")
    await site.cluster.advance(5)
    assert site.started[-2:] == ["ingest", "report"]
    assert (await main_button(site, "ingest"))[0] == "Trigger"


async def test_a_failure_is_listed_once_with_what_it_blocks(site):
    await pipeline(site)
    await site.cluster.advance("61m")
    assert await main_button(site, "ingest") == REPAIR
    (row,) = await problems(site)
    assert row.startswith("Warning Nobody is notified")
    page = await site.page("/")
    assert page.count('<li class="entry">') == 2
    assert text(page).count("Blocks default/report") == 1
    assert "Default/" not in await site.page("/runs/default/report/20250301T020100Z")


async def test_a_failed_trigger_shows_its_message_and_is_not_advised_once_dismissed(site):
    await site.create("ingest", **ONCE)
    await site.run("ingest")
    run = (await site.client.get_job("ingest")).last_run
    banner = re.search(r'(?s)<p id="outcome".*?</p>', await site.page(f"/runs/{run}"))[0]
    assert text(banner) == "RuntimeError: broken 1 of 1 attempts used"
    assert await main_button(site, "ingest") == REPAIR
    await site.client.dismiss_failures("ingest")
    assert "RetryRuns" not in await site.page("/jobs/default/ingest")
    assert (await main_button(site, "ingest"))[0] == "Trigger"


async def test_a_queue_without_a_worker_is_listed_once(site):
    for name in ("train", "score"):
        await site.client.apply_job(Job(name=name, handler=name, queue="gpu"))
        await site.client.trigger(name)
    await site.create("idle", queue="spare")
    await site.cluster.advance("2m")
    waiting, idle = await problems(site)
    assert waiting.startswith("Blocked No worker serves queue 'gpu' · 2 runs waiting")
    assert idle.startswith("No worker Queues that no worker serves spare")
    assert ">No workers<" not in await site.page("/queues")


async def test_a_run_that_is_stuck_for_want_of_a_worker_is_listed_once_without_a_repair(site):
    await site.create("train", queue="gpu", schedules=[Cron("0 1 * * *")])
    await site.cluster.advance("2h")
    for path in "/", "/jobs/default/train":
        page = await site.page(path)
        listed = re.search(r'(?s)id="undone".*?</section>', page)[0]
        assert ">Stuck<" in listed
        assert "no worker" in text(listed).lower()
        assert text(page).lower().count("no worker") == 1
        assert ">Repair" not in page
    page = await site.page("/runs/default/train/20250301T010000Z")
    assert "Stuck: it has waited for too long" in text(page)


async def test_the_undone_tile_counts_the_jobs_on_the_list_below_it(site):
    async def tile():
        return re.search(r'id="count-undone".*?<b>(.*?)</b>', await site.page("/"))[1]

    await site.create("train", queue="gpu", schedules=[Cron("0 1 * * *")])
    await site.create("ingest", **ONCE)
    assert await tile() == "0"
    await site.cluster.advance("2h")
    assert await tile() == "1"
    await site.client.trigger("ingest")
    await site.cluster.advance(1)
    assert await tile() == "2"


async def test_a_short_error_is_not_repeated_below_its_banner(site):
    def refuse(ctx):
        raise Permanent("can't <pay>")

    worker = Worker()
    worker.add_handler("refuse", refuse)
    await site.cluster.serve(worker)
    await site.client.apply_job(Job(name="pay", handler="refuse"))
    run = await site.client.trigger("pay")
    await site.cluster.advance(5)
    page = await site.page(f"/runs/{run.name}")
    assert "Permanent: can't <pay></strong>" in page
    assert "<span>can't <pay></span>" not in page


async def test_a_subscription_that_is_retrying_has_one_notice(site):
    def send(ctx):
        raise RuntimeError("404")

    worker = Worker()
    worker.add_handler("send", send)
    await site.cluster.serve(worker)
    await site.create("ingest", **ONCE)
    await site.client.apply_job(Job(name="ops", handler="send", notify=Notify()))
    await site.run("ingest")
    await site.cluster.advance("5m")
    page = text(await site.page("/jobs/default/ops"))
    assert "cannot deliver" in page
    assert "Waiting:" not in page


async def test_without_an_archive_the_pages_of_changes_say_so(site):
    await site.create("ingest")
    for path in "/changes?namespace=default", "/jobs/default/ingest/history":
        assert "Changes are not recorded" in await site.page(path)


async def test_stuck_slots_are_shown_with_their_worker(site):
    worker, started, released = Worker(slots=1), threading.Event(), threading.Event()
    worker.add_handler("hang", lambda ctx: started.set() or released.wait())
    await site.cluster.serve(worker)
    await site.client.apply_job(Job(name="hang", handler="hang"))
    run = await site.client.trigger("hang")
    try:
        assert await asyncio.to_thread(started.wait, 30)
        await site.cluster.expire_lease(run.name)
        await site.cluster.advance("2m", while_running=True)
        assert "1 stuck" in await site.page("/queues")
        assert "stuck handlers take every slot" in " ".join(await problems(site))
    finally:
        released.set()


def test_a_late_run_stays_listed_unless_a_problem_explains_it():
    paused = job_pb2.Problem(kind="blocked", cause="queue_paused", subject="x", run_count=6)
    groups = [job_pb2.ProblemGroup(problem=paused, job_count=1, jobs=["a/x"])]
    late = [overview_pb2.RunSummary(name=f"a/{queue}/1", queue=queue) for queue in "xyz"]
    assert [overview._is_explained(run, groups, ["z"]) for run in late] == [True, False, True]


async def test_a_state_has_a_plain_word(site):
    policy = RetryPolicy(max_attempts=2, initial_backoff=timedelta(seconds=30))
    await site.create("ingest", retry_policy=policy)
    await site.run("ingest")
    assert "RETRY_WAIT" in site.tocsin("run list").stdout
    assert 'badge retry_wait">Retrying<' in await site.page("/runs")


async def test_durations_have_a_period(site):
    await site.create("load")
    await site.run("load")
    await site.cluster.advance("61m")
    assert "90th percentile" in await site.page("/jobs/default/load?durations=24h")
    assert "No kept run finished" in await site.page("/jobs/default/load?durations=1h")
    assert "1h, 24h, 7d" in await site.page("/jobs/default/load?durations=ever", status=400)


async def test_the_overview_names_failures_that_nobody_would_hear_of(site):
    await site.create("ingest", **ONCE)
    await site.run("ingest")
    (row,) = await problems(site)
    assert "No subscription watches 1 job with undone work" in row
    await site.create("ops", queue="alerts", notify=Notify())
    (sender,) = await problems(site)
    assert "cannot be sent" in sender
    assert "default/ops" in sender
