"""The runs of a declared function that takes arguments and only runs on demand overlap."""

import pytest

from tocsin import Cron, Job, Worker
from tocsin._specs.job_words import document_of
from tocsin.testing import Cluster


class Shop:
    """An application whose calls each last two seconds."""

    def __init__(self, cluster):
        self.c = cluster
        self.running = 0
        self.worker = self.declared()

    async def call(self):
        self.running += 1
        await self.c.sleep(2)
        self.running -= 1

    def declared(self, defaults=None, **options):
        worker = Worker(app="shop", job_defaults=defaults)

        @worker.job(**options)
        async def welcome(user: int = 0):
            await self.call()

        @worker.job
        async def rebuild(ctx):
            await self.call()

        self.welcome = welcome
        return worker

    async def deploy(self, defaults=None, **options):
        return await self.declared(defaults, **options).sync_async(self.c.client)

    async def calls_at_once(self, job="welcome"):
        await self.c.client.trigger_many([job] * 3)
        await self.c.advance("1s")
        count = self.running
        await self.c.advance("6s")
        assert not self.running
        return count


@pytest.fixture
async def shop():
    async with Cluster.embedded() as cluster:
        shop = Shop(cluster)
        await cluster.serve(shop.worker)
        yield shop


async def test_a_call_that_hangs_or_waits_for_a_retry_holds_up_no_other_user():
    worker, sent = Worker(app="shop"), []

    @worker.job(retry_initial="1h")
    async def welcome(user: int):
        if user == 0:
            raise ConnectionError
        if user == 1:
            await c.sleep(5)
        sent.append(user)

    async with Cluster.embedded() as c:
        await c.serve(worker)
        await worker.sync_async(fail_on_warning=True)
        for user in range(5):
            await welcome.trigger_async(user)
        await c.advance("1s")
        assert sorted(sent) == [2, 3, 4]


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({}, 3),
        ({"params": ["user"]}, 3),
        ({"max_concurrent": 2}, 2),
        ({"overlap": "queue_one"}, 1),
        ({"defaults": {"overlap": "queue_one"}}, 1),
        ({"cron": "0 0 29 2 *"}, 1),
        ({"after": ["rebuild"]}, 1),
        ({"parts": 1}, 1),
        ({"concurrency_key": "db", "max_per_key": 3}, 1),
    ],
    ids=str,
)
async def test_only_a_task_without_a_policy_of_its_own_overlaps(shop, options, count):
    await shop.deploy(**options)
    assert await shop.calls_at_once() == count
    assert not (await shop.deploy(**options)).updated


async def test_a_function_without_arguments_and_a_plain_job_take_turns(shop):
    await shop.deploy()
    await shop.c.client.apply_job(Job(name="plain", handler="shop.welcome"))
    assert await shop.calls_at_once("rebuild") == 1
    assert await shop.calls_at_once("plain") == 1


async def test_an_edit_infers_the_policy_again(shop):
    await shop.deploy()
    await shop.c.client.update_job("welcome", priority=7)
    assert await shop.calls_at_once() == 3
    await shop.c.client.update_job("welcome", schedule=Cron("0 0 29 2 *"))
    assert await shop.calls_at_once() == 1


async def test_a_scheduled_copy_takes_turns(shop):
    await shop.deploy()
    await shop.c.client.apply_job(shop.welcome.as_job("monthly", cron="0 0 29 2 *"))
    assert await shop.calls_at_once("monthly") == 1


@pytest.mark.parametrize("overlap", [None, "queue_one"])
async def test_an_export_names_only_a_chosen_policy(shop, overlap):
    await shop.deploy(overlap=overlap)
    client = shop.c.client
    defaults = await client.apply_job(Job(name="other", handler="x"), validate_only=True)
    document = document_of(await client.get_job("welcome"), defaults.job)
    assert document.get("overlap") == overlap


async def test_a_task_from_an_earlier_release_takes_turns_until_it_is_synced(shop):
    client = shop.c.client
    for name in "welcome", "rebuild":
        labels = {"tocsin.app": "shop"}
        await client.apply_job(
            Job(name=name, handler=f"shop.{name}", labels=labels, has_earlier_defaults=True)
        )
    edited = await client.update_job("welcome", priority=7)
    assert edited.job.outdated_defaults == ("overlap",)
    assert await shop.calls_at_once() == 1

    assert "  + overlap: allow" in (await shop.deploy()).diff
    assert await shop.calls_at_once() == 3
    assert await shop.calls_at_once("rebuild") == 1
    assert not [job async for job in client.list_jobs() if job.outdated_defaults]
