"""A prune of job files removes only the jobs that files may own."""

import re
from dataclasses import replace

import pytest

from tests.support.losses import KEPT_FILE, site  # noqa: F401
from tocsin import Worker
from tocsin.cli.job import _prune
from tocsin.types import Job, Notify

# ruff: noqa: F811

PRUNE = "-f - --prune --namespace red"
OTHERS = {"remind", "customer", "chat", "pager"}


@pytest.fixture
async def shared(site):
    """`idle` and the subscription `ops` have no recorded owner, like those of earlier releases."""
    worker = Worker(app="bookings")
    site.remind = worker.job("red/remind", handler="work")(lambda: None)
    with site.cluster.sync_client() as client:
        client.delete_job("red/busy", cancel_active_runs=True)
        worker.sync(client)
        client.apply_job(site.remind.as_job("customer", cron="@yearly"))
        client.trigger("red/remind", delay="30d")
        for name in "red/idle", "red/ops":
            client.dismiss(name)
    site.tocsin("notification create red/chat --destination chat")
    site.tocsin("job create red/pager --handler work --notify-on overdue")
    return site


async def test_a_prune_leaves_and_names_the_jobs_of_other_owners(shared):
    for line, code in (("diff", 9), ("apply --dry-run", 0), ("apply --yes", 0)):
        result = shared.tocsin(f"job {line} {PRUNE}", code=code)
        notes = "\n".join(re.findall(r"note: --prune leaves .*", result.stderr))
        assert set(re.findall(r"red/(\w+)", notes)) == OTHERS
        assert "the application bookings" in notes
        assert OTHERS.isdisjoint(re.findall(r"red/(\w+)", result.stdout))
    assert await shared.names() == {"kept", *OTHERS}
    assert not (await shared.client.get_job("red/remind")).paused
    shared.tocsin(f"job diff {PRUNE}")


async def test_all_owners_prunes_everything(shared):
    await shared.client.cancel_matching("*")
    shared.tocsin("job apply -f - --all-owners", code=2)
    assert "- red/remind" in shared.tocsin(f"job diff {PRUNE} --all-owners", code=9).stdout
    shared.tocsin(f"job apply {PRUNE} --all-owners --yes")
    assert await shared.names() == {"kept", "remind"}
    assert (await shared.client.get_job("red/remind")).retired


async def test_a_label_that_names_the_owner_selects_its_jobs(shared):
    shared.tocsin(f"job apply {PRUNE} --label tocsin.owner=user --yes")
    assert await shared.names() == {"kept", "idle", "ops", "remind", "customer"}


async def test_a_file_takes_over_a_subscription_that_it_stores(shared):
    shared.tocsin("job apply -f -", "job: red/chat\nhandler: work\nnotify_on: overdue\n")
    shared.tocsin(f"job apply {PRUNE} --yes")
    assert await shared.names() == {"kept", *OTHERS} - {"chat"}


@pytest.mark.parametrize("method", ["create_job", "apply_job", "apply_jobs"])
async def test_a_prune_leaves_a_subscription_that_a_program_stores(site, method):
    job = Job(name="red/own", handler="work", notify=Notify(["OVERDUE"]))
    await getattr(site.client, method)([job] if method == "apply_jobs" else job)
    assert not (await site.client.apply_job(job)).changed
    assert not (await site.client.apply_jobs([job]))[0].changed
    assert "tocsin.owner: application" in site.tocsin("job export red/own").stdout
    site.tocsin(f"job apply {PRUNE} --yes")
    left = {job.name async for job in site.client.list_jobs() if not job.retired}
    assert left == {"red/kept", "red/own"}


async def test_edits_leave_a_subscription_to_the_file_that_stored_it(site):
    file = "job: red/chat\nhandler: work\nnotify_on: overdue\n"
    site.tocsin("job apply -f -", file)
    assert not (await site.client.apply_job(await site.client.get_job("red/chat"))).changed
    await site.client.update_job("red/chat", description="edited")
    site.tocsin("job update red/chat --description ''")
    assert (await site.client.get_job("red/chat")).labels == {}
    site.tocsin("job diff -f -", file)


@pytest.mark.parametrize("more", ["", "description: changed\n"])
async def test_the_plan_of_a_prune_names_the_jobs_that_it_resumes(site, more):
    site.tocsin(f"job apply {PRUNE} --yes")
    await site.client.apply_job("red/extra", handler="work")
    file = f"{KEPT_FILE}---\njob: red/busy\nhandler: work\nkeep_runs: 3\n{more}"
    assert "resume red/busy" in site.tocsin(f"job apply {PRUNE} --yes", file).stderr
    assert not (await site.client.get_job("red/busy")).paused


async def test_undoing_a_deploy_removes_its_jobs_and_keeps_every_owner(shared):
    await shared.cluster.advance(5)
    good = shared.cluster.now.isoformat()
    await shared.cluster.advance(5)
    await shared.client.apply_job(shared.remind.as_job("added", cron="@monthly"))
    export = shared.tocsin(f"job export red/ --as-of {good}")
    options = re.search(r"without (--prune --all-owners)", export.stderr)[1]
    shared.tocsin(f"job apply -f - {options} --namespace red --yes", export.stdout)
    assert await shared.names() == {"kept", "idle", "ops", *OTHERS}
    shared.tocsin(f"job apply {PRUNE} --yes")
    assert await shared.names() == {"kept", *OTHERS}


async def test_a_prune_keeps_the_upstream_job_of_another_owner(shared):
    job = await shared.client.get_job("red/customer")
    await shared.client.apply_job(replace(job, after=["red/idle"], schedules=()))
    assert "red/customer runs after it" in shared.tocsin(f"job apply {PRUNE} --yes", code=2).stderr
    assert "idle" in await shared.names()


async def test_many_jobs_of_one_owner_take_one_line(shared, monkeypatch):
    monkeypatch.setattr(_prune, "NAMES_SHOWN", 1)
    assert ": red/chat and 1 more\n" in shared.tocsin(f"job diff {PRUNE}", code=9).stderr


async def test_as_job_accepts_as_many_labels_as_a_node_does(shared):
    labels = {f"l{number}": "x" for number in range(32)}
    stored = await shared.client.apply_job(shared.remind.as_job("full", labels=labels))
    assert stored.job.labels == labels
