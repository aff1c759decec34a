"""One job's longest lists: held keys, failed times and timers, and what people do to them.

Each scenario is a generator. It yields the name of a row before it does that row's work.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from datetime import timedelta
from typing import Any

from bench._cluster import until
from bench.largest import team as data
from bench.largest.team import Team
from tocsin import AsyncClient, Permanent, Worker

SLOTS = 500
WITHIN_S = 1_800

Scenario = Callable[[Team, AsyncClient, int], AsyncIterator[str]]


class Service:
    """A worker whose runs fail while `is_down`."""

    def __init__(self) -> None:
        self.is_down = True
        self.call_count = 0

    @contextlib.asynccontextmanager
    async def serving(self, team: Team) -> AsyncIterator[None]:
        logging.getLogger("tocsin.worker").setLevel(logging.CRITICAL)
        credentials = team.cluster.scratch.credentials
        worker = Worker(credentials=credentials, queues=[data.NAME], slots=SLOTS)

        @worker.handler
        async def post(ctx: Any, account: str = "") -> None:
            self.call_count += 1
            if self.is_down:
                raise Permanent("the service is down")

        stop = asyncio.Event()
        task = asyncio.create_task(worker.serve(stop))
        try:
            yield
        finally:
            stop.set()
            await task

    async def until_called(self, count: int) -> None:
        async def is_reached() -> bool:
            return self.call_count >= count

        await until(f"the handler was called {count} times", is_reached, patience_s=WITHIN_S)


async def held_keys(team: Team, client: AsyncClient, count: int) -> AsyncIterator[str]:
    name, service = team.new_name("keys"), Service()
    order = {"concurrency_key": "a-{{param.account}}", "overlap_policy": "OVERLAP_POLICY_IN_ORDER"}
    params = [{"name": "account", "type": "PARAM_TYPE_STRING"}]
    job = data.job(name, handler="post", params=params, **order)
    await team.store([job])
    for first in range(0, count, data.BATCH):
        numbers = range(first, min(count, first + data.BATCH))
        triggers = [{"name": name, "params": {"account": str(number)}} for number in numbers]
        await team.call("JobService/TriggerJobs", triggers=triggers)
    async with service.serving(team):
        yield "fail"
        await service.until_called(count)
        yield "list"
        await _read_list(client, name, count)
        yield "count by cause"
        await client.list_undone(name, group_above=20)
        yield "edit"
        await team.store([job | {"priority": 7}])
        yield "dismiss none"
        await client.dismiss(name, from_time=data.NOW)
        yield "dismiss all"
        await client.dismiss(name)
        await _read_list(client, name, 0)


async def failed_times(team: Team, client: AsyncClient, count: int) -> AsyncIterator[str]:
    name, service = team.new_name("times"), Service()
    job = data.minutely(name, handler="post")
    await team.store([job])
    async with service.serving(team):
        yield "fail"
        backfill = {"name": name, "again": True, "max_concurrent_runs": 100}
        await team.call("JobService/BackfillJob", **backfill, **data.minutes(count))
        await service.until_called(count)
        yield "list"
        await _read_list(client, name, count)
        yield "edit"
        await team.store([job | {"priority": 7}])
        yield "repair"
        service.is_down = False
        plan = await client.repair_undone(name)
        await service.until_called(count + min(plan.run_count, count // 10))
        yield "dismiss all"
        await client.dismiss(name)


async def timers(team: Team, client: AsyncClient, count: int) -> AsyncIterator[str]:
    name = team.new_name("timers")
    job = data.job(name, overlap_policy="OVERLAP_POLICY_ALLOW")
    await team.store([job])
    yield "set"
    await team.trigger(name, count, delay=timedelta(days=30))
    yield "edit"
    await team.store([job | {"priority": 7}])
    yield "retire"
    await team.call("JobService/DeleteJob", name=name, removed_by="PAUSE_CAUSE_SYNC")
    yield "list"
    await client.list_undone(name)
    yield "dismiss all"
    await client.dismiss(name)


SCENARIOS: dict[str, Scenario] = {
    "held keys": held_keys,
    "failed times": failed_times,
    "timers": timers,
}


async def _read_list(client: AsyncClient, job: str, count: int) -> None:
    async def is_complete() -> bool:
        return (await client.get_job(job)).undone_count == count

    await until(f"{count} rows are listed", is_complete, every_s=1)
    rows = await client.list_undone(job)
    assert len(rows) == count, f"{len(rows)} of {count} rows"
