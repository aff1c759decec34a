"""A subscription that names no events or retries reports every problem, and outlasts an outage."""

from dataclasses import replace

import pytest

from tests.support.old_schemas import inferring_nothing
from tests.support.team import team  # noqa: F401
from tocsin import Job, Notify, Permanent, Worker
from tocsin.testing import Cluster

# ruff: noqa: F811

PROBLEMS = set(Notify(["problems"]).events)
PAGER = Job(name="pager", handler="page", notify=Notify())


class Pager:
    def __init__(self, cluster):
        self.cluster = cluster
        self.client = cluster.client
        self.heard = []
        self.is_down = False


@pytest.fixture
async def pager():
    worker = Worker()

    @worker.handler
    async def fail():
        raise Permanent("the disk is full")

    @worker.handler
    async def page(ctx):
        if pager.is_down:
            raise ConnectionError("the pager is restarting")
        pager.heard.append(ctx.event.kind)

    async with Cluster.embedded(now="2027-01-01T00:59:00Z") as cluster:
        pager = Pager(cluster)
        await cluster.serve(worker)
        yield pager


async def store(client, job, in_batch):
    await (client.apply_jobs([job]) if in_batch else client.apply_job(job))


@pytest.mark.parametrize("in_batch", [False, True])
async def test_it_reports_a_job_without_a_worker(pager, in_batch):
    await store(pager.client, PAGER, in_batch)
    await pager.client.apply_job("backup", handler="nobody", cron="0 1 * * *")
    await pager.cluster.advance("10m")
    assert pager.heard == ["BLOCKED"]


@pytest.mark.parametrize("in_batch", [False, True])
async def test_it_outlasts_a_day_without_its_receiver(pager, in_batch):
    await store(pager.client, replace(PAGER, notify=Notify(["dead_letter"])), in_batch)
    await pager.client.apply_job("backup", handler="fail")
    pager.is_down = True
    await pager.client.trigger("backup")
    await pager.cluster.advance("1d")
    pager.is_down = False
    await pager.cluster.advance("2h")
    assert pager.heard == ["DEAD_LETTER"]


def retries(job):
    policy = job.retry_policy
    return policy.max_attempts, policy.initial_backoff.seconds, policy.max_backoff.seconds


def apply(team, keys=""):
    team.tocsin("job apply -f -", f"{{job: a, handler: page, notify_job: [b], {keys}}}")


async def test_a_file_gets_what_the_command_gives(team):
    apply(team)
    assert "warning" not in team.tocsin("notification create b --destination chat").stderr
    filed, created = [await team.client.get_job(name) for name in "ab"]
    assert set(filed.notify.events) == set(created.notify.events) == PROBLEMS
    assert filed.retry_policy == created.retry_policy
    assert "(because it is a subscription)" in team.tocsin("job get a").stdout


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("", (40, 5, 3_600)),
        ("max_attempts: 3", (3, 10, 3_600)),
        ("retry_initial: 10s", (40, 10, 3_600)),
        ("retry_initial: 2h", (40, 7_200, 7_200)),
        ("retry_max: 1m", (40, 5, 60)),
    ],
)
async def test_its_own_retries_win_and_survive_an_edit_and_an_export(team, keys, expected):
    apply(team, keys)
    await team.client.update_job("a", priority=9)
    assert retries(await team.client.get_job("a")) == expected
    for flag in "", "--full":
        exported = team.tocsin(f"job export a {flag}").stdout
        assert "no changes" in team.tocsin("job diff -f -", exported).stderr


async def test_a_stored_one_keeps_its_settings_until_it_is_deployed_again(team):
    with inferring_nothing():
        apply(team)
    before = await team.client.get_job("a")
    assert (len(before.notify.events), retries(before)) == (4, (3, 10, 3_600))
    await team.client.update_job("a", priority=9)
    edited = await team.client.get_job("a")
    assert (edited.notify, edited.retry_policy) == (before.notify, before.retry_policy)
    assert edited.outdated_defaults == ("notify_on", "max_attempts")
    exported = team.tocsin("job export a").stdout

    apply(team)
    deployed = await team.client.get_job("a")
    assert (set(deployed.notify.events), retries(deployed)) == (PROBLEMS, (40, 5, 3_600))
    team.tocsin("job apply -f -", exported)
    kept = await team.client.get_job("a")
    assert (kept.notify, kept.retry_policy) == (before.notify, before.retry_policy)
