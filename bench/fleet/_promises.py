"""Scenarios that must hold on any machine. Each lists what did not under `broken`."""

import asyncio
import signal
import time
from argparse import Namespace

from bench._cluster import until as until_true
from bench.fleet._steps import (
    Found,
    broken,
    leader_failure,
    lost_attempts,
    period,
    progress,
    start_long_attempts,
    store_jobs,
)
from bench.fleet.company import PACED_RELEASE, Company, Fleet, running, until
from bench.fleet.haproxy import start_haproxy

GAP_S_MAX = 3.0  # between two starts of the job that fires every second, without a failover
DEAD_WORKERS = 20
STEP, STEP_PER_S = 200, 40  # workers to add while looking for the most that the leader carries


async def crowd(options: Namespace) -> Found:
    async with running(options.teams) as company:
        return await _survive(company, options)


async def haproxy(options: Namespace) -> Found:
    async with running(options.teams) as company:
        address = start_haproxy(company, commit=PACED_RELEASE)
        return await _survive(company, options, endpoints=[address])


async def _survive(company: Company, options: Namespace, **way: list[str]) -> Found:
    """A tenth of the workers run long attempts. Others get runs while they look for the leader."""
    await company.start_tick()
    busy = await start_long_attempts(company, options.workers // 10, hosts=True, **way)
    rest = company.start_workers(
        options.workers - busy.size, first_team=busy.size, hosts=True, per_s=1_000, **way
    )
    await rest.connected()
    teams = range(busy.size, min(options.teams, options.workers), 20)
    jobs = await store_jobs(company, "work", teams)
    before = busy.counts() + rest.counts()
    found = await period(company, options.seconds, busy, rest)
    found["dropped"] = (busy.counts() + rest.counts() - before)["dropped"]
    blocked: set[str] = set()
    for number, fault in enumerate(options.faults, 1):
        async with leader_failure(company, fault, busy, rest) as found[fault]:
            began = time.time()
            await company.client.trigger_many(jobs)
            while rest.counts()["started"] < number * len(jobs) and time.time() < began + 120:
                blocked.update(
                    each.problem.message for each in await company.client.list_problems()
                )
                await asyncio.sleep(1)
            found[fault]["worst_wait_s"] = round(time.time() - began, 1)
    found["absent"] = company.absences()
    found["blocked"], found["lost"] = len(blocked), await lost_attempts(company, busy)
    found["broken"] = broken(
        sessions_stay=not found["dropped"],
        attempts_survive=not found["lost"],
        no_host_is_absent=not found["absent"],
        no_queue_is_blocked=not blocked,
        runs_start=rest.counts()["started"] == len(options.faults) * len(jobs),
        all_return=not any(found[fault]["missing"] for fault in options.faults),
    )
    return found


async def overload(options: Namespace) -> Found:
    """Offers twice the workers of release 0.4.0 that the leader can carry, and then a flood.

    At twice, refused workers must still get their runs. In the flood, only established ones do.
    """
    async with running(options.teams) as company:
        await company.start_tick(paced=False)
        busy = await start_long_attempts(company, min(100, options.teams), paced=False)
        term, began, before = (await company.status()).term, time.time(), busy.counts()
        fleets: list[Fleet] = []

        def offered() -> int:
            return busy.size + sum(each.size for each in fleets)

        async def offer(total: int, per_s: float, seconds: float) -> Found:
            more = max(total - offered(), 1)
            fleets.append(
                company.start_workers(more, first_team=offered(), paced=False, per_s=per_s)
            )
            await asyncio.sleep(more / per_s)
            found = await period(company, seconds, busy, *fleets)
            return found | {"offered": offered(), "alarms": (await company.status()).alarms}

        carried = offered()
        while carried == offered():
            step = await offer(carried + STEP, STEP_PER_S, options.seconds / 3)
            carried = max(carried, step["connected"])
        # Connecting costs more than staying, so the leader may yet admit them all.
        while True:
            twice = await offer(2 * carried, options.rate, options.seconds)
            if twice["connected"] < offered():
                break
            carried = offered()
        found = {"carried": carried, "twice": twice}
        teams = range(busy.size, min(options.teams, offered()), 20)
        jobs, triggered = await store_jobs(company, "work", teams), time.time()
        await company.client.trigger_many(jobs)
        await until(
            "refused workers take their runs",
            lambda: sum(each.counts()["started"] for each in fleets) == len(jobs),
        )
        found["worst_wait_s"] = round(time.time() - triggered, 1)
        found["flood"] = await offer(options.workers, options.rate, options.seconds)
        found["gap_s"] = company.longest_gap_s(began)
        found["dropped_busy"] = (busy.counts() - before)["dropped"]
        found["elections"] = (await company.status()).term - term
        for fault in options.faults:
            async with leader_failure(company, fault, busy) as found[fault]:
                await asyncio.sleep(35)  # longer than a lease
                await period(company, 5, busy, *fleets)
        found["lost"] = await lost_attempts(company, busy)
        progress("served", found)
        for each in fleets:
            each.stop()

        async def is_over() -> bool:
            return not any("workers" in each for each in (await company.status()).alarms)

        await until_true("the alarm ends", is_over, every_s=1)
    found["broken"] = broken(
        leader_stays=not found["elections"],
        attempts_survive=not found["lost"] and not found["dropped_busy"],
        tick_continues=found["gap_s"] < GAP_S_MAX,
        alarm_is_raised=all("workers" in str(found[each]["alarms"]) for each in ("twice", "flood")),
    )
    return found


async def dead(options: Namespace) -> Found:
    """Twenty frozen workers are ahead of a live one on the queue of a run with one attempt."""
    async with running(options.teams) as company:
        await company.start_workers(options.workers, queue="common").connected()
        [job] = await store_jobs(company, "work", [0])
        company.teams = 1  # so that all further workers are that team's
        found = {}
        for name, silent_s in ("just_dead", 0), ("long_dead", 3):
            frozen = await company.start_workers(DEAD_WORKERS).connected()
            alive = await company.start_workers(1, real=True).connected()
            frozen.signal(signal.SIGSTOP)
            await asyncio.sleep(silent_s)
            began = time.time()
            run = await (await company.client.trigger(job)).wait(timeout=120)
            found[name] = {"state": run.state, "took_s": round(time.time() - began, 2)}
            frozen.stop()
            alive.stop()
    return found | {"broken": broken(**{k: v["state"] == "SUCCEEDED" for k, v in found.items()})}
