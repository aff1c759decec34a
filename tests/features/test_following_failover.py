"""A job with many timers is edited, and its leader dies while they follow the edit.

tests/cluster/test_large_edit.py has 100,000 timers, and a real clock to measure lateness.
"""

import asyncio
from collections import Counter
from datetime import timedelta

import pytest

from tocsin import Context, Trigger, Worker
from tocsin.testing import Cluster
from tocsin_node.core.command import FollowEdit
from tocsin_node.leader import updates
from tocsin_node.replica import Replica

pytestmark = pytest.mark.slow
COUNT = 1_000
SPREAD_S = 50


async def test_each_timer_runs_once_with_the_new_options(monkeypatch):
    execute_many, steps = Replica.execute_many, []
    halfway = COUNT // updates.STEP_RUNS // 2

    async def stall_halfway(self, batch, **options):
        if isinstance(batch[0], FollowEdit):
            steps.append(len(batch[0].names))
            if len(steps) == halfway:
                await asyncio.Event().wait()
        return await execute_many(self, batch, **options)

    monkeypatch.setattr(Replica, "execute_many", stall_halfway)
    async with Cluster.embedded(nodes=3, patience=60) as cluster:
        client, calls = cluster.client, []

        async def remind(ctx: Context, number: int, wording: str):
            late_s = (cluster.now - due(number)).total_seconds()
            calls.append((number, wording, ctx.max_attempts, ctx.idempotency_key, late_s))

        def due(number):
            return first_due + timedelta(seconds=number % SPREAD_S)

        worker = Worker(slots=100)
        worker.add_handler("remind", remind)
        await cluster.serve(worker)
        job = {"overlap": "allow", "handler": "remind"}
        await client.apply_job("mail/remind", **job, args={"wording": "old"})
        first_due = cluster.now + timedelta(seconds=1)
        created = await client.trigger_many(
            Trigger("mail/remind", args={"number": number}, at=due(number), key=f"k{number}")
            for number in range(COUNT)
        )
        uid = (await client.get_run(created[0].name)).idempotency_key.partition("#")[2]
        await client.apply_job("mail/remind", **job, args={"wording": "new"}, max_attempts=7)
        await cluster.advance(5)
        assert len(steps) == halfway
        await cluster.kill_leader()
        await cluster.advance(SPREAD_S)
        assert (await client.get_by_key("mail/remind", f"k{COUNT - 1}")).name == created[-1].name

    assert Counter(number for number, *_ in calls) == Counter(range(COUNT))
    for number, wording, max_attempts, key, late_s in calls:
        assert (wording, max_attempts, key) == ("new", 7, f"{created[number].name}#{uid}")
        assert 0 <= late_s < 2
    assert max(steps) <= updates.STEP_RUNS
