"""Alerts reach their handler despite a flood of other events, or a limit that is used up."""

from datetime import timedelta

import pytest

from tocsin import Job, Notify, Permanent, Queue, RateLimit, Worker
from tocsin.testing import Cluster
from tocsin_node.core import allowances
from tocsin_node.core.rules.events import notifications

pytestmark = pytest.mark.slow

PROBLEMS = ["dead_letter", "blocked"]


async def fail(ctx):
    raise Permanent("no")


async def serve(cluster, queue, *handlers):
    worker = Worker(queues=[queue], slots=16)
    for handler in handlers:
        worker.handler(handler)
    await cluster.serve(worker)


async def start_sender(cluster, queue):
    heard = []

    async def send(ctx):
        heard.extend((each.kind.lower(), each.job) for each in (ctx.event, *ctx.event.events))

    await serve(cluster, queue, send)
    return heard


async def test_one_teams_flood_hides_no_failure_or_blocked_job_of_another(monkeypatch):
    monkeypatch.setattr(notifications, "WAITING_MAX", 10)
    async with Cluster.embedded(now="2027-03-01T01:59:58Z") as cluster:
        client, notify = cluster.client, Notify(PROBLEMS, all_namespaces=True)
        await serve(cluster, "default", fail)
        await client.apply_job(Job(name="admin/all", handler="send", queue="chat", notify=notify))
        await client.apply_job("ads/mail", handler="fail", overlap="allow")
        await client.apply_job("pay/salaries", handler="fail", cron="0 2 1 * *")
        await client.apply_job("pay/close", handler="missing", cron="0 2 1 * *")
        # Failures in one log entry are not repeats of each other, so the first comes alone.
        await (await client.trigger("ads/mail")).wait()
        await client.trigger_many(["ads/mail"] * 14)
        await cluster.advance("3m")
        assert len([run async for run in client.list_runs("admin/all")]) == 12
        heard = await start_sender(cluster, "chat")
        await cluster.advance("5s")
        assert sorted(heard) == [
            ("blocked", "pay/close"),
            *[("dead_letter", "ads/mail")] * 10,
            ("dead_letter", "pay/salaries"),
        ]


@pytest.mark.parametrize("kind", ["QUEUE", "NAMESPACE"])
async def test_hung_runs_that_fill_a_limit_do_not_hold_back_their_alert(kind, monkeypatch):
    monkeypatch.setattr(allowances, "FLOOR_MS", 5_000)
    async with Cluster.embedded() as cluster:
        client = cluster.client
        await client.set_queue(Queue(name="pay", kind=kind, max_concurrent_runs=2))

        async def hang(ctx):
            await cluster.sleep(30 * 86_400)

        await serve(cluster, "pay", hang)
        heard = await start_sender(cluster, "pay")
        notify = Notify(PROBLEMS)
        await client.apply_job(Job(name="pay/ops", handler="send", queue="pay", notify=notify))
        await client.apply_job("pay/bill", handler="hang", queue="pay", overlap="allow")
        await client.trigger_many(["pay/bill"] * 3)
        await cluster.advance("3m")
        assert heard == [("blocked", "pay/bill")]
        states = [run.state async for run in client.list_runs("pay/bill")]
        assert sorted(states) == ["LEASED", "LEASED", "PENDING"]


@pytest.mark.parametrize("kind", ["QUEUE", "NAMESPACE"])
async def test_a_backlog_that_uses_up_a_rate_does_not_hold_back_alerts(kind):
    async with Cluster.embedded() as cluster:
        client, rate = cluster.client, RateLimit(3, timedelta(hours=1), burst=3)
        await client.set_queue(Queue(name="pay", kind=kind, rate_limit=rate))
        await serve(cluster, "pay", fail)
        notify = Notify(["dead_letter"])
        await client.apply_job(Job(name="pay/ops", handler="send", queue="pay", notify=notify))
        await client.apply_job("pay/bill", handler="fail", queue="pay", overlap="allow")
        await client.trigger_many(["pay/bill"] * 10)
        await cluster.advance("10s")
        demand = await client.get_demand("pay")
        assert demand.ready_count == 1, "a sender that has scaled to zero is started"
        heard = await start_sender(cluster, "pay")
        await cluster.advance("5s")
        assert heard == [("dead_letter", "pay/bill")] * 3
