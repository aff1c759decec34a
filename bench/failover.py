"""How long the worst team waits after the leader fails. Every team has a real worker.

The exit code is 1 if this checkout loses an attempt or leaves a run waiting.

    python -m bench.failover [--teams 600] [--faults kill stop freeze] [--against COMMIT] [--json]
"""

import argparse
import asyncio
import contextlib
import functools
import itertools
import os
import sys

from bench import _cluster
from bench.fleet import outcomes
from bench.fleet._steps import Found, progress
from bench.fleet.company import Company, has_standbys, new_settings, running
from bench.fleet.haproxy import start_haproxy
from bench.fleet.trial import FAULTS, Trial, alternate
from bench.fleet.usage import Duty, Meter, Part

COMPARED = ("worst_s", "leader_cpu_s", "workers_cpu_s")
SUMMED = ("reconnects", "elections")
PROXIED_PER_WORKER = 5  # connections, as the manual advises
PROXIED_COVERAGE_S = 30  # Behind a proxy, older releases never get all their standbys.


def main() -> int:
    options = parse_options(sys.argv[1:])
    found = {"bench": "failover", "teams": options.teams, "apart": options.apart}
    found |= {"haproxy": options.haproxy} | _cluster.surroundings()
    found |= asyncio.run(compare(options) if options.against else measure(options))
    found["load_average_after"] = round(os.getloadavg()[0], 2)
    _cluster.report(found, as_json=options.json)
    return any(
        each["lost"] or any(each[fault]["waiting"] for fault in options.faults)
        for each in found.get("this", [found])
    )


def parse_options(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--teams", type=int, default=600)
    add("--sample", type=int, default=50, help="idle teams that trigger a run after each fault")
    add("--busy", type=int, default=60, help="teams with a long attempt")
    add("--faults", nargs="*", choices=FAULTS, default=["kill", "stop", "freeze"])
    add("--delay", type=float, default=2, help="seconds from a fault to the triggers")
    add("--idle", type=float, default=15, help="seconds for which to measure the idle cost")
    add("--rate", type=float, default=0, help="workers started a second; default: as they connect")
    add("--apart", action="store_true", help="sampled and busy teams get separate processes")
    add("--haproxy", action="store_true", help="workers reach a new cluster only through HAProxy")
    add("--against", metavar="VERSION", help="a commit or checkout to alternate with")
    add("--pairs", type=int, default=3)
    add("--workers-of", metavar="VERSION", help="default: the version of the nodes")
    add("--json", action="store_true", help="one JSON line")
    options = parser.parse_args(arguments)
    if min(options.sample, options.busy, options.pairs, options.idle) <= 0:
        parser.error("--sample, --busy, --pairs and --idle must be positive")
    if options.teams <= options.sample + options.busy:
        parser.error("--teams must be more than --sample plus --busy")
    return options


async def compare(options: argparse.Namespace) -> Found:
    figures = list(itertools.product(options.faults, COMPARED))
    figures += [("idle", "leader_mb"), ("idle", "nodes_percent")]
    counts = [*itertools.product(options.faults, SUMMED), ("runs", "releases")]
    once = functools.partial(measure, options)
    return await alternate(once, options.against, options.pairs, figures, counts)


async def measure(options: argparse.Namespace, version: str = "", seed: int = 0) -> Found:
    library = options.workers_of or version
    stands_by = has_standbys(version) and has_standbys(library) and not options.haproxy
    settings = new_settings(version) if options.haproxy else ""
    async with running(options.teams, version=version, settings=settings) as company:
        trial = Trial(company, sample=options.sample, busy=options.busy, seed=seed)
        sampled = trial.idle[: options.sample * len(options.faults)]
        apart = sampled + trial.busy if options.apart else []
        groups = filter(None, [apart, sorted(set(range(options.teams)) - set(apart))])
        how = {"version": library, "per_s": options.rate}
        if options.haproxy:
            how["endpoints"] = [start_haproxy(company, maxconn=PROXIED_PER_WORKER * options.teams)]

        async def settle() -> None:
            await trial.settle(stands_by=stands_by)
            if options.haproxy:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(trial.until_covered(), PROXIED_COVERAGE_S)

        start = await trial.start(*({"teams": teams, **how} for teams in groups))
        await settle()
        found = {"start": start, "idle": await _idle_cost(company, options.idle)}
        start["elections"] = (await company.status()).term - start.pop("first_term")
        await trial.start_long_attempts()
        for number, fault in enumerate(options.faults, 1):
            found[fault] = await _fail(trial, fault, options.delay)
            if number < len(options.faults):
                await company.restart_failed()
                await settle()
        found["lost"] = len(await trial.finish())
        runs = options.busy + options.sample * len(options.faults)
        found["runs"] = await outcomes.recorded(company.client.list_runs(), runs)
    return progress(version or "this checkout", found)


async def _fail(trial: Trial, fault: str, delay_s: float) -> Found:
    """The CPU counts from the fault until every worker is back."""
    company = trial.company
    found = {"standbys": await trial.standbys()}
    welcomes = trial.counts()["welcomes"]
    workers_s = trial.workers_cpu_s()
    meter = Meter(company)
    found |= await trial.fail(fault, delay_s=delay_s)
    found |= await trial.until_back()
    leader = Part((await company.status()).leader_id, Duty.REPLICA)
    return found | {
        "reconnects": trial.counts()["welcomes"] - welcomes,
        "leader_cpu_s": round(meter.used_s()[leader], 2),
        "workers_cpu_s": round(trial.workers_cpu_s() - workers_s, 2),
    }


async def _idle_cost(company: Company, seconds: float) -> Found:
    leader, before_s = (await company.status()).leader_id, company.cpu_s()
    await asyncio.sleep(seconds)
    percent, sizes = (company.cpu_s() - before_s) * 100 / seconds, company.cluster.rss_mb()
    found = {"nodes_percent": round(percent, 1), "leader_mb": sizes[leader]}
    found["follower_mb"] = max(sizes[node] for node in company.scratch.node_ids if node != leader)
    return progress("idle", found)


if __name__ == "__main__":
    sys.exit(main())
