"""A job with very many timers is edited, and its leader dies while they follow the edit."""

import asyncio
import time
from collections import Counter
from datetime import timedelta

import pytest

from tocsin import Context, Trigger, Worker
from tocsin.testing import Cluster
from tocsin_node.core.command import FollowEdit
from tocsin_node.leader import updates
from tocsin_node.replica import Replica

pytestmark = pytest.mark.slow
SPREAD_S = 50
STEP_S = 0.02  # of cluster time for each step, so that other work is due during the update
FAILOVER_S = 5


@pytest.mark.parametrize("count", [1_000, pytest.param(100_000, marks=pytest.mark.repeats)])
async def test_each_timer_runs_once_with_the_new_options(count, monkeypatch):
    execute_many, apply = Replica.execute_many, Replica.apply
    steps, step_cpu_s = [], []
    halfway = count // updates.STEP_RUNS // 2

    async def stall_halfway(self, batch, **options):
        if isinstance(batch[0], FollowEdit):
            steps.append(len(batch[0].names))
            await asyncio.sleep(3_600 if len(steps) == halfway else STEP_S)
        return await execute_many(self, batch, **options)

    def timed(self, *entry):
        began_s, was_updating = time.thread_time(), bool(self.state.updates)
        results = apply(self, *entry)
        if was_updating:
            step_cpu_s.append(time.thread_time() - began_s)
        return results

    monkeypatch.setattr(Replica, "execute_many", stall_halfway)
    monkeypatch.setattr(Replica, "apply", timed)
    async with Cluster.embedded(nodes=3, patience=600) as cluster:
        client, calls, ticks = cluster.client, [], []

        async def remind(ctx: Context, number: int, wording: str):
            late_s = (cluster.now - due(number)).total_seconds()
            calls.append((number, wording, ctx.max_attempts, ctx.idempotency_key, late_s))

        async def tick(ctx: Context):
            ticks.append((ctx.nominal_time, (cluster.now - ctx.nominal_time).total_seconds()))

        def due(number):
            return first_due + timedelta(seconds=number % SPREAD_S)

        worker = Worker(slots=2_000)
        worker.add_handler("remind", remind)
        worker.add_handler("tick", tick)
        await cluster.serve(worker)
        job = {"overlap": "allow", "handler": "remind"}
        await client.apply_job("mail/remind", **job, args={"wording": "old"})
        first_due = cluster.now + timedelta(seconds=40)
        created = await client.trigger_many(
            Trigger("mail/remind", args={"number": number}, at=due(number), key=f"k{number}")
            for number in range(count)
        )
        uid = (await client.get_run(created[0].name)).idempotency_key.partition("#")[2]
        await cluster.advance(first_due - cluster.now - timedelta(seconds=5))
        await client.apply_job("ops/tick", handler="tick", every="1s", overlap="allow")
        # The first timers come due before they have followed the edit.
        await cluster.advance(first_due - cluster.now - timedelta(seconds=STEP_S))
        await client.apply_job("mail/remind", **job, args={"wording": "new"}, max_attempts=7)
        while len(steps) < halfway:
            await cluster.advance(0.1)
        killed_at = cluster.now
        await cluster.kill_leader()
        await cluster.advance(due(count - 1) - cluster.now - timedelta(seconds=1))
        last = await client.get_by_key("mail/remind", f"k{count - 1}")
        assert (last.name, last.max_attempts) == (created[-1].name, 7)
        await cluster.advance(5)

    def allowed_s(due_time):
        is_in_failover = -1 <= (due_time - killed_at).total_seconds() <= FAILOVER_S
        return FAILOVER_S + 2 if is_in_failover else 2

    assert Counter(number for number, *_ in calls) == Counter(range(count))
    for number, wording, max_attempts, key, late_s in calls:
        assert (wording, max_attempts, key) == ("new", 7, f"{created[number].name}#{uid}")
        assert 0 <= late_s < allowed_s(due(number))
    assert max(steps) <= updates.STEP_RUNS
    times = sorted(nominal for nominal, _ in ticks)
    assert len(set(times)) == len(times) == (times[-1] - times[0]).total_seconds() + 1
    assert all(late_s < allowed_s(nominal) for nominal, late_s in ticks)
    assert max(step_cpu_s) < 2, "the cluster's clock does not count the time that an entry takes"
    print(
        f"{len(steps)} steps; longest entry {max(step_cpu_s) * 1_000:.0f} ms of CPU; "
        f"latest timer {max(call[-1] for call in calls):.2f} s; "
        f"latest tick {max(late_s for _, late_s in ticks):.2f} s"
    )
