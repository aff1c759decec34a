"""Steps that several scenarios share: measuring a period, failing the leader, and long attempts."""

import asyncio
import contextlib
import signal
import sys
import time
from collections.abc import AsyncIterator, Iterable
from statistics import median
from typing import Any

from bench.fleet.company import Company, Fleet, until
from tocsin import Job, RetryPolicy

Found = dict[str, Any]


def progress(what: str, found: Found) -> Found:
    print(f"{time.strftime('%X')} {what}: {found}", file=sys.stderr, flush=True)
    return found


def broken(**promises: object) -> list[str]:
    return [name for name, holds in promises.items() if not holds]


async def period(company: Company, seconds: float, *fleets: Fleet) -> Found:
    """CPU in percent of a core, and how punctual the tick is, over the next `seconds`."""
    leader = (await company.status()).leader_id

    def cpu_s() -> dict[str, float]:
        workers = sum(each.cpu_s() for each in fleets)
        return {"nodes": company.cpu_s(), "leader": company.cpu_s([leader]), "workers": workers}

    before, began = cpu_s(), time.time()
    await asyncio.sleep(seconds)
    used = {f"{k}_percent": round((v - before[k]) * 100 / seconds, 1) for k, v in cpu_s().items()}
    late_s = [start - due for due, start in company.ticks(began)] or [seconds]
    found = used | {
        "connected": sum(each.counts()["connected"] for each in fleets),
        "leader_mb": company.cluster.rss_mb()[leader],
        "lateness_ms": round(median(late_s) * 1_000, 1),
        "gap_s": company.longest_gap_s(began),
    }
    return progress("period", found)


@contextlib.asynccontextmanager
async def leader_failure(company: Company, fault: str, *fleets: Fleet) -> AsyncIterator[Found]:
    """Kills or freezes the leader, and restarts it once all workers are back."""
    before, found = await company.status(), {}
    node, fleets = before.leader_id, (company.ticker, *fleets)
    began = time.time()
    company.down.add(node)
    company.scratch.signal(node, signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
    yield found
    await until("the next tick", lambda: company.ticks(began + 0.1))
    expected = sum(each.size for each in fleets)
    while (status := await company.status()).worker_count < expected and time.time() < began + 200:  # noqa: ASYNC110
        await asyncio.sleep(0.5)
    found["back_s"] = round(time.time() - began, 1)
    found["missing"] = max(0, expected - status.worker_count)
    found["elections"] = status.term - before.term
    progress(fault, found)
    await company.restart_failed()


async def store_jobs(company: Company, handler: str, teams: Iterable[int]) -> list[str]:
    """Gives each team a job with one attempt and no schedule, and returns their names."""
    once = RetryPolicy(max_attempts=1)
    jobs = [
        Job(name=f"t{n}/{handler}", handler=handler, queue=f"t{n}", retry_policy=once)
        for n in teams
    ]
    assert all(each.ok for each in await company.client.apply_jobs(jobs))
    return [job.name for job in jobs]


async def start_long_attempts(company: Company, count: int, **options: Any) -> Fleet:
    """Starts workers for the first teams, each with an attempt that never ends."""
    fleet = await company.start_workers(count, **options).connected()
    await company.client.trigger_many(await store_jobs(company, "long", range(count)))
    await until("the long attempts run", lambda: fleet.counts()["started"] == count)
    return fleet


async def lost_attempts(company: Company, fleet: Fleet) -> int:
    """How many of the long attempts the cluster or their workers have given up."""
    runs = company.client.list_runs(filter="state=LEASED")
    running = sum([run.handler == "long" async for run in runs])
    return max(fleet.size - running, fleet.counts()["lost"])
