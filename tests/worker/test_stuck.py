"""A handler that does not stop is reported, keeps its slot, and does not hold up a drain."""

import asyncio
import socket
from datetime import timedelta
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from tocsin import Job, RetryPolicy, RunState, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.cli.doctor import _checks
from tocsin.errors import LeaseLost
from tocsin.testing import Cluster
from tocsin.types import Notify
from tocsin.worker._attempts._stuck import StoppingAttempts


class Site:
    """A worker of two slots, whose handler `hang` blocks in a socket until `release`."""

    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.reader, self.writer = socket.socketpair()
        self.release = self.writer.close

    async def start(self, runs, **options):
        started, loop = asyncio.Semaphore(0), asyncio.get_running_loop()

        def hang(ctx):
            variable = "private".upper()
            loop.call_soon_threadsafe(started.release)
            self.reader.recv(1)
            raise ConnectionError(variable)

        self.worker = Worker(slots=2, worker_id="w", **options)
        self.worker.add_handler("hang", hang)
        self.worker.add_handler("healthy", lambda ctx: None)
        await self.cluster.serve(self.worker)
        self.served = self.cluster._served[-1][2]
        job = Job(
            name="hang",
            handler="hang",
            overlap_policy="ALLOW",
            attempt_timeout=timedelta(seconds=2),
            lease_duration=timedelta(seconds=6),
            retry_policy=RetryPolicy(max_attempts=1),
        )
        await self.client.apply_job(job)
        await self.client.apply_job(Job(name="healthy", handler="healthy"))
        names = [(await self.client.trigger("hang")).name for _ in range(runs)]
        await self.advance(0.5)
        for _ in names:
            await asyncio.wait_for(started.acquire(), 30)
        return names

    async def command(self, *words):
        settings = Settings(open_client=lambda _: self.cluster.sync_client())
        return (await asyncio.to_thread(CliRunner().invoke, cli, words, obj=settings)).stdout

    async def advance(self, seconds):
        await self.cluster.advance(seconds, while_running=True)


@pytest.fixture
async def site():
    async with Cluster.embedded(patience=60) as cluster:
        site = Site(cluster)
        with site.reader, site.writer:
            yield site


@pytest.mark.parametrize("event", ["timeout", "cancel", "new leader"])
async def test_the_attempt_reports_its_cause_and_stack_once_its_lease_expires(site, event):
    (name,) = await site.start(1)
    if event == "cancel":
        await site.client.cancel_runs([name])
    await site.advance(15)
    if event == "new leader":
        await site.cluster.kill_leader()
    await site.advance(45)
    (attempt,) = (await site.client.get_run(name)).attempts
    assert (attempt.outcome, attempt.error.kind) == ("LEASE_EXPIRED", "stuck")
    assert ("was cancelled" if event == "cancel" else "timed out") in attempt.error.message
    shown = await site.command("run", "get", name)
    assert attempt.error.message in " ".join(shown.split())
    assert "self.reader.recv(1)" in shown
    assert "PRIVATE" not in str(attempt)
    assert attempt.end_time - attempt.start_time >= timedelta(seconds=35)


async def test_stuck_slots_are_shown_until_their_handlers_end(site):
    notify = Notify(["BLOCKED", "UNBLOCKED"])
    await site.client.create_job(Job(name="ops", handler="send", queue="ops", notify=notify))
    await site.start(2)
    healthy = await site.client.trigger("healthy")
    await site.advance(120)
    row = (await site.command("worker", "list")).splitlines()[1].split()
    assert [*row[:3], row[-1]] == ["w", "0/2", "2", "stuck"]
    (finding,) = _checks.stuck_slots(await site.client.list_workers())
    assert "2 of 2 slots are stuck" in str(finding)
    groups = await site.client.list_problems()
    (group,) = [each for each in groups if each.problem.cause == "no_worker"]
    assert list(group.jobs) == ["default/healthy"]
    assert str(group.problem.advice).startswith("restart the workers")
    (blocked,) = await site.cluster.runs("ops")
    assert "stuck handlers take every slot" in str(blocked.event)

    site.release()
    await site.cluster.advance(30)
    assert (await site.client.get_run(healthy.name)).state is RunState.SUCCEEDED
    assert [each.stuck for each in await site.client.list_workers()] == [0]
    assert [run.event.kind for run in await site.cluster.runs("ops")] == ["BLOCKED", "UNBLOCKED"]


async def test_a_drain_waits_only_until_the_attempt_is_given_up(site):
    await site.start(1)
    site.worker.drain()
    await site.advance(35)
    assert not site.served.done()
    await site.advance(15)
    await asyncio.wait_for(asyncio.wrap_future(site.served), 30)


@pytest.mark.parametrize(
    ("runs", "limit", "exits"), [(1, 1, True), (1, 2, False), (2, 5, True), (2, None, False)]
)
async def test_a_worker_exits_at_its_limit_of_stuck_slots(site, runs, limit, exits):
    await site.start(runs, max_stuck=limit)
    await site.advance(50)
    assert [each.stuck for each in await site.client.list_workers()] == ([] if exits else [runs])
    assert not [
        each for each in await site.client.list_problems() if each.problem.kind == "blocked"
    ]


def test_an_attempt_is_not_stuck_while_a_new_leader_could_accept_its_result():
    stopping, key = StoppingAttempts(), ("a/job/run", 1)
    stopping.asked(key, Mock(stack=str), LeaseLost("the lease was not renewed in time"), 0)
    stopping.lost(key, 0, unconfirmed_s=30)
    assert not stopping.find_stuck(600, is_connected=False)
    assert not stopping.find_stuck(639, is_connected=True)
    assert stopping.find_stuck(640, is_connected=True)
