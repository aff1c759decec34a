"""A company's midnight: all nightly jobs are due at once, while one job fires every second.

python -m bench.midnight [--jobs 300000] [--teams 2000] [--workers 2000] [--aged] [--version COMMIT]

With fewer workers than teams, all teams share one queue. Prints a line of JSON for each phase.
bench/README.md describes the options and fields.
"""

import argparse
import asyncio
import json
import os
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime

from bench import _cluster, _shards
from bench.fleet import outcomes
from bench.fleet._steps import Found
from bench.fleet.cases import INSTANT, Handlers, parse_handlers
from bench.fleet.company import Company, Fleet, has_standbys, running, until
from bench.fleet.shard_costs import node_costs, shard_costs
from bench.fleet.trial import INTERVAL_S_MAX, UNPACED_MAX, Trial, alternate, heartbeat_interval_s
from bench.fleet.usage import Duty, Meter, Part
from tocsin import Cron, Job, Run

LEAD_S = 12  # lets the leader read the jobs ahead, as it would in production
STAND_BY_S = 20  # from the last worker's heartbeat until a busy fleet has opened all its standbys
PATIENCE_S = 900
COMPARED = (
    *("herd_s", "worst_s", "tick_wait_s", "workers_cpu_s"),
    *("node_cpu_us_per_run", "all_cpu_us_per_run", "leader_cpu_us_per_run"),
)
SUMMED = ("releases", "reconnects", "elections", *outcomes.WRONG)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--jobs", type=int, default=300_000)
    add("--teams", type=int, default=2_000)
    add("--workers", type=int, default=2_000, help="each has 8 slots")
    add("--handlers", type=parse_handlers, default=INSTANT, help="their time, such as 0.2-2s")
    add("--prefetch", action=argparse.BooleanOptionalAction, help="default: as their library does")
    add("--real-workers", action="store_true", help="instead of stand-ins")
    add("--shards", type=int, default=1, help="including home")
    add("--kill", type=float, metavar="S", help="kill the leader S seconds into the herd")
    add("--aged", action="store_true", help="then time doctor, and a restart of all nodes")
    add("--rest", type=float, default=25, help="seconds between the herd and those")
    add("--store-rate", type=int, default=2_500, help="jobs per second to store and archive")
    add("--version", default="", help="a commit or checkout whose nodes to run")
    add("--workers-of", metavar="VERSION", help="default: the version of the nodes")
    add("--settings", default="", help="YAML to append to the cluster file")
    add("--archive", action=argparse.BooleanOptionalAction, default=True)
    add("--against", metavar="VERSION", help="a commit or checkout to alternate with")
    add("--pairs", type=int, default=3)
    options = parser.parse_args()
    counts = ("jobs", "teams", "workers", "shards", "store_rate", "pairs")
    if min(getattr(options, name) for name in counts) <= 0:
        parser.error(
            "--jobs, --teams, --workers, --shards, --store-rate and --pairs must be positive"
        )
    if options.shards > 1 and options.kill is not None:
        parser.error("--kill needs a cluster without shards")
    asyncio.run(compare(options) if options.against else measure(options, options.version))


async def compare(options: argparse.Namespace) -> None:
    async def once(version: str, seed: int) -> Found:
        return await measure(options, version or options.version)

    figures = [("midnight", name) for name in COMPARED]
    counts = [("midnight", name) for name in SUMMED]
    print(json.dumps(await alternate(once, options.against, options.pairs, figures, counts)))


async def measure(options: argparse.Namespace, version: str) -> Found:
    settings, archive = options.settings + "\n", options.archive
    async with running(
        options.teams, version=version, settings=settings, archive=archive
    ) as company:
        if options.shards > 1:
            await _shards.grow_to(company.cluster, company.client, options.shards)
        await company.start_tick()
        figures = await Midnight(company, options).measure()
        if options.aged:
            await asyncio.sleep(options.rest)
            await doctor(company)
            await restart(company)
    return {"midnight": figures}


class Midnight:
    """One herd, from the start of its workers to the check of its runs."""

    _fleet: Fleet
    _due_s: int

    def __init__(self, company: Company, options: argparse.Namespace) -> None:
        self._company = company
        self._options = options
        self._queue = "common" if options.workers < options.teams else ""
        self._library = options.workers_of or company.version

    async def measure(self) -> Found:
        company = self._company
        found = await self._prepare()
        terms = await company.terms()
        leader = (await company.status()).leader_id
        await asyncio.sleep(self._due_s - time.time())
        before = self._fleet.counts()
        meter = Meter(company)
        found |= await self._run_herd(meter, leader)
        found |= await self._run_archive(meter)
        found |= await self._tick_wait(found["herd_s"])
        counts = self._fleet.counts() - before
        found |= {"interrupted": counts["lost"], "reconnects": counts["welcomes"]}
        found["elections"] = await company.terms() - terms
        unpin(company)
        return report(**found, **await self._check())

    async def _prepare(self) -> Found:
        """Starts the workers, and stores the jobs while they open their standbys."""
        company, options = self._company, self._options
        self._fleet = await self._start_workers()
        await _shards.until_spread(company.client)
        began_s = time.time()
        self._due_s = int(began_s + self._lead_s())
        await store(company, options.jobs, self._queue, self._due_s, handlers=options.handlers)
        await company.cluster.until_archived(company.client, PATIENCE_S)
        stored_s = time.time() - began_s
        if self._stands_by():
            workers = options.workers if self._queue else None
            await Trial(company, busy=0).until_covered(workers)
        if (spare_s := self._due_s - time.time()) < 0:
            raise SystemExit(
                f"the jobs came due too soon, after {stored_s:.0f} s of storing; lower --store-rate"
            )
        return {"stored_per_s": options.jobs / stored_s, "stored_early_s": spare_s}

    async def _start_workers(self) -> Fleet:
        company, options = self._company, self._options
        teams = [number % company.teams for number in range(options.workers)]
        how = {"version": self._library, "prefetch": options.prefetch, "queue": self._queue}
        if options.real_workers:
            fleet = company.start_real_workers(teams, **how)
        else:
            fleet = await company.start_stand_ins(teams, **how)
        return await fleet.connected()

    def _stands_by(self) -> bool:
        is_paced = self._options.workers * self._options.shards > UNPACED_MAX
        return is_paced and has_standbys(self._company.version) and has_standbys(self._library)

    def _lead_s(self) -> float:
        """A worker learns of standbys in a heartbeat. With shards, its jobs must exist by then."""
        options = self._options
        store_s = options.jobs / options.store_rate
        if not self._stands_by():
            return LEAD_S + store_s
        if options.shards > 1:
            return LEAD_S + store_s + INTERVAL_S_MAX
        return LEAD_S + max(store_s, heartbeat_interval_s(options.workers) + STAND_BY_S)

    async def _run_herd(self, meter: Meter, leader: str) -> Found:
        company, jobs = self._company, self._options.jobs
        workers_s = self._fleet.cpu_s()
        if self._options.kill is not None:
            await asyncio.sleep(self._options.kill)
            meter.keep(leader)
            company.scratch.kill(leader)
            company.scratch.start_node(leader)
        await until("every run starts", lambda: self._fleet.counts()["handled"] >= jobs, PATIENCE_S)
        await _cluster.until("the herd ends", self._has_ended, patience_s=PATIENCE_S, every_s=0.2)
        return {
            "herd_s": time.time() - self._due_s,
            "node_cpu_us_per_run": 1e6 * meter.used_s().total() / jobs,
            "workers_cpu_s": self._fleet.cpu_s() - workers_s,
        }

    async def _has_ended(self) -> bool:
        """The tick is active only for a moment in each second."""
        return await self._company.cluster.active(self._company.client) == 0

    async def _run_archive(self, meter: Meter) -> Found:
        """Waits until the archives are written, and prints what each shard has cost until then."""
        company, jobs = self._company, self._options.jobs
        await company.until_caught_up(set(company.scratch.node_ids))
        await company.cluster.until_archived(company.client, PATIENCE_S)
        archived_s = time.time() - self._due_s
        used_s = meter.used_s()
        shards = await company.client.list_shards()
        places = await company.client.locate_namespaces(f"t{n}" for n in range(company.teams))
        runs = Counter(places[team] for team in teams_of(jobs, company.teams))
        for shard in shards:
            print(json.dumps(shard_costs(shard, used_s, runs)))
        print(json.dumps({"us_per_run_by_node": node_costs(used_s, jobs)}))
        leaders_s = sum(used_s[Part(each.leader_id, Duty.REPLICA, each.id)] for each in shards)
        return {
            "archived_s": archived_s,
            "all_cpu_us_per_run": 1e6 * used_s.total() / jobs,
            "leader_cpu_us_per_run": 1e6 * leaders_s / jobs,
        }

    async def _check(self) -> Found:
        found = outcomes.handler_calls(self._fleet.starts(), self._due_s, self._options.jobs)
        return found | await outcomes.recorded(self._runs(), self._options.jobs)

    def _runs(self) -> AsyncIterator[Run]:
        return (run async for run in self._company.client.list_runs() if run.handler != "tick")

    async def _tick_wait(self, herd_s: float) -> Found:
        company = self._company
        await until("the next tick", lambda: company.ticks(self._due_s + herd_s))
        # A late run covers the times that it missed, so its own due time can understate the wait.
        late_s = max(start - due for due, start in company.ticks(self._due_s))
        wait_s = max(late_s, company.longest_gap_s(self._due_s) - 1)
        return {"tick_wait_s": wait_s, "tick_wait_percent": 100 * wait_s / herd_s}


def teams_of(jobs: int, teams: int) -> Iterator[str]:
    return (f"t{number * teams // jobs}" for number in range(jobs))


async def store(
    company: Company, count: int, queue: str, *times_s: int, handlers: Handlers = INSTANT
) -> None:
    times = (datetime.fromtimestamp(each, UTC) for each in times_s)
    nightly = tuple(Cron(f"{due.second} {due.minute} {due.hour} * * *") for due in times)
    jobs = [
        Job(
            name=f"{team}/job-{number}",
            **handlers.call(number, account=number),
            queue=queue or team,
            schedules=nightly,
            labels={"owner": team},
        )
        for number, team in enumerate(teams_of(count, company.teams))
    ]
    await company.client.apply_jobs(jobs)


def unpin(company: Company) -> None:
    """Gives the nodes every core, now that the workers are idle."""
    cores = ",".join(map(str, os.sched_getaffinity(0)))
    pids = dict(company.cluster.shard_pids)
    for node in company.scratch.node_ids:
        del company.scratch.through[node]
        pids[node] = company.scratch.processes[node].pid
    for pid in pids.values():
        subprocess.run(["taskset", "-acp", cores, str(pid)], check=True, capture_output=True)


async def doctor(company: Company) -> None:
    began_s, nodes_s = time.time(), company.cpu_s()
    done = await company.command("doctor", "-o", "json")
    findings = json.loads(done.stdout)["findings"]
    report(
        doctor_s=time.time() - began_s,
        node_cpu_s=company.cpu_s() - nodes_s,
        equal_states=sum((each["check"], each["level"]) == ("states", "ok") for each in findings),
    )


async def restart(company: Company) -> None:
    for node in company.scratch.node_ids:
        company.scratch.kill(node)
    began_s = time.time()
    company.cluster.start()
    # A tick that was assigned before the kill can still start a moment after it.
    await until("the first tick", lambda: company.ticks(began_s + 0.3), PATIENCE_S)
    report(restart_s=time.time() - began_s, node_cpu_s=company.cpu_s())


def report(**figures: float) -> Found:
    rounded = {name: round(value, 2) for name, value in figures.items()}
    print(json.dumps(rounded), flush=True)
    return rounded


if __name__ == "__main__":
    main()
