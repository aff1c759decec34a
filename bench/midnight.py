"""A company's midnight: all nightly jobs are due at once, while one job fires every second.

python -m bench.midnight [--jobs 300000] [--teams 2000] [--workers 2000] [--aged] [--version COMMIT]

With fewer workers than teams, all teams share one queue. Prints a line of JSON for each phase.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import time
from datetime import UTC, datetime

from bench.fleet._steps import Found
from bench.fleet.company import Company, running, until
from bench.fleet.trial import alternate
from tocsin import Cron, Job

LEAD_S = 12  # lets the leader read the jobs ahead, as it would in production
PATIENCE_S = 900
COMPARED = [("midnight", name) for name in ("herd_s", "node_cpu_us_per_run", "tick_wait_s")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--jobs", type=int, default=300_000)
    add("--teams", type=int, default=2_000)
    add("--workers", type=int, default=2_000, help="each has 8 slots")
    add("--kill", type=float, metavar="S", help="kill the leader S seconds into the herd")
    add("--aged", action="store_true", help="then time doctor, and a restart of all nodes")
    add("--rest", type=float, default=25, help="seconds between the herd and those")
    add("--store-rate", type=int, default=2_500, help="jobs per second to store and archive")
    add("--version", default="", help="a commit or checkout whose nodes to run")
    add("--settings", default="", help="YAML to append to the cluster file")
    add("--archive", action=argparse.BooleanOptionalAction, default=True)
    add("--against", metavar="VERSION", help="a commit or checkout to alternate with")
    add("--pairs", type=int, default=3)
    options = parser.parse_args()
    if options.pairs <= 0:
        parser.error("--pairs must be positive")
    asyncio.run(compare(options) if options.against else measure(options, options.version))


async def compare(options: argparse.Namespace) -> None:
    async def once(version: str, seed: int) -> Found:
        return await measure(options, version or options.version)

    print(json.dumps(await alternate(once, options.against, options.pairs, COMPARED)))


async def measure(options: argparse.Namespace, version: str) -> Found:
    settings, archive = options.settings + "\n", options.archive
    async with running(
        options.teams, version=version, settings=settings, archive=archive
    ) as company:
        await company.start_tick()
        figures = await herd(company, options)
        if options.aged:
            unpin(company)
            await asyncio.sleep(options.rest)
            await doctor(company)
            await restart(company)
    return {"midnight": figures}


async def herd(company: Company, options: argparse.Namespace) -> Found:
    queue = "common" if options.workers < options.teams else ""
    fleet = await company.start_workers(options.workers, queue=queue).connected()
    due_s = int(time.time() + LEAD_S + options.jobs / options.store_rate)
    await store(company, options.jobs, queue, due_s)
    await company.cluster.until_archived(company.client, PATIENCE_S)
    status, before = await company.status(), fleet.counts()
    if (spare_s := due_s - time.time()) < 0:
        raise SystemExit("the jobs came due while they were being stored; lower --store-rate")
    await asyncio.sleep(spare_s)
    nodes_s, workers_s = company.cpu_s(), fleet.cpu_s()
    if options.kill is not None:
        await asyncio.sleep(options.kill)
        nodes_s -= company.cpu_s([status.leader_id])
        company.scratch.kill(status.leader_id)
        company.scratch.start_node(status.leader_id)
    await until("the herd ends", lambda: fleet.counts()["completed"] >= options.jobs, PATIENCE_S)
    # After a kill, that count includes repeated attempts. The tick can have two runs.
    async with asyncio.timeout(PATIENCE_S):
        while options.kill is not None and (await company.status()).active_run_count > 2:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
    took_s, nodes_s, ended_s = time.time() - due_s, company.cpu_s() - nodes_s, time.time()
    await until("the next tick", lambda: company.ticks(ended_s))
    # A late run covers the times that it missed, so its own due time can understate the wait.
    late_s = max(start - due for due, start in company.ticks(due_s))
    wait_s, counts = max(late_s, company.longest_gap_s(due_s) - 1), fleet.counts() - before
    return report(
        herd_s=took_s,
        node_cpu_us_per_run=1e6 * nodes_s / options.jobs,
        worker_cpu_s=fleet.cpu_s() - workers_s,
        tick_wait_s=wait_s,
        tick_wait_percent=100 * wait_s / took_s,
        elections=(await company.status()).term - status.term,
        **{name: counts[name] for name in ("started", "completed", "lost", "dropped")},
        stored_early_s=spare_s,
    )


async def store(company: Company, count: int, queue: str, *times_s: int) -> None:
    times = (datetime.fromtimestamp(each, UTC) for each in times_s)
    nightly = tuple(Cron(f"{due.second} {due.minute} {due.hour} * * *") for due in times)
    teams = (f"t{number * company.teams // count}" for number in range(count))
    jobs = [
        Job(
            name=f"{team}/job-{number}",
            handler="work",
            queue=queue or team,
            schedules=nightly,
            payload=Job.json(account=number),
            labels={"owner": team},
        )
        for number, team in enumerate(teams)
    ]
    for result in await company.client.apply_jobs(jobs):
        if not result.ok:
            raise SystemExit(f"a job was refused: {result}")


def unpin(company: Company) -> None:
    """Gives the nodes every core, now that the workers are idle."""
    cores = ",".join(map(str, os.sched_getaffinity(0)))
    for node in company.scratch.node_ids:
        del company.scratch.through[node]
        pid = company.scratch.processes[node].pid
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
