"""The top of the hour: each team has one scheduled run that logs a line, due in the same second.

Every team has a real worker. TLS, tokens, the archive and run logs are on. CPU time is counted from
`EARLY_S` before the due time until the runs are archived and the workers have sent their logs.
The exit code is 1 if this checkout fails to store a log.

    python -m bench.hour [--teams 2000] [--against COMMIT] [--json]
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import contextlib
import functools
import math
import sys
import time
from datetime import UTC, datetime
from statistics import median

from bench import _cluster
from bench.fleet import floor
from bench.fleet._steps import Found, progress
from bench.fleet.company import Company, has_standbys, running
from bench.fleet.trial import Trial, alternate
from tocsin import At, Job, _runlog
from tocsin._transport.web import WebClient
from tocsin.client._logs import log_urls

EARLY_S = 2
PATIENCE_S = 90  # runs and logs that take longer count as missing, and as this late
JOBS_STORED_PER_S = 500  # a low estimate
COMPARED = [("hour", name) for name in ("median_s", "worst_s", "nodes_cpu_s", "workers_cpu_s")]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--teams", type=int, default=2_000)
    add("--against", metavar="VERSION", help="a commit or checkout to alternate with")
    add("--pairs", type=int, default=3)
    add("--floor", action=argparse.BooleanOptionalAction, default=True, help="measure bare gRPC")
    add("--json", action="store_true", help="one JSON line")
    options = parser.parse_args()
    if min(options.teams, options.pairs) <= 0:
        parser.error("--teams and --pairs must be positive")
    once = functools.partial(measure, options.teams)
    found = {"bench": "hour", "teams": options.teams} | _cluster.surroundings()
    found |= asyncio.run(
        alternate(once, options.against, options.pairs, COMPARED) if options.against else once()
    )
    if options.floor:
        found["floor"] = floor.measure(options.teams)
    _cluster.report(found, as_json=options.json)
    return any(each["hour"]["logs"] < options.teams for each in found.get("this", [found]))


async def measure(teams: int, version: str = "", seed: int = 0) -> Found:
    async with running(teams, version=version, web=True) as company:
        trial = Trial(company, busy=0, seed=seed)
        await trial.start({"logs": True})
        # A leader sees real schedules coming. The exact time is set once the fleet has settled.
        await schedule(company, time.time() + trial.patience_s)
        await trial.settle(stands_by=has_standbys(version))
        return progress(version or "this checkout", {"hour": await top_of_the_hour(trial)})


async def schedule(company: Company, due_s: float) -> None:
    schedules = (At(datetime.fromtimestamp(int(due_s), UTC)),)
    jobs = [
        Job(name=f"t{n}/hourly", handler="work", queue=f"t{n}", schedules=schedules)
        for n in range(company.teams)
    ]
    assert all(each.ok for each in await company.client.apply_jobs(jobs))


async def top_of_the_hour(trial: Trial) -> Found:
    company, [fleet] = trial.company, trial.fleets
    due_s = math.ceil(time.time() + 2 * EARLY_S + company.teams / JOBS_STORED_PER_S)
    await schedule(company, due_s)
    term, before = (await company.status()).term, fleet.counts()
    progress("due", {"in_s": round(due_s - time.time(), 1)})
    await asyncio.sleep(due_s - EARLY_S - time.time())
    nodes_s, workers_s = company.cpu_s(), fleet.cpu_s()

    async def is_over() -> bool:
        has_ended = time.time() > due_s + 1 and (await company.status()).active_run_count == 0
        return has_ended and fleet.counts()["logged"] == len(fleet.starts())

    with contextlib.suppress(TimeoutError):
        await _cluster.until("the logs are sent", is_over, patience_s=PATIENCE_S, every_s=0.5)
    await company.cluster.until_archived(company.client)
    late_s = {run: at_s - due for run, due, at_s in reversed(fleet.starts()) if due == due_s}
    waits_s = [*late_s.values(), *[time.time() - due_s] * (company.teams - len(late_s))]
    found = {
        "started": len(late_s),
        "median_s": round(median(waits_s), 2),
        "worst_s": round(max(waits_s), 2),
        "done_s": round(time.time() - due_s, 1),
        "nodes_cpu_s": round(company.cpu_s() - nodes_s, 2),
        "workers_cpu_s": round(fleet.cpu_s() - workers_s, 2),
        "reconnects": fleet.counts()["welcomes"] - before["welcomes"],
        "elections": (await company.status()).term - term,
    }
    fleet.stop()
    return found | {"logs": await _count_logs(company, list(late_s))}


async def _count_logs(company: Company, runs: list[str]) -> int:
    """Reads every log back. Unlike `read_log`, it keeps its connections."""
    pool = company.client._pool
    urls, access = await log_urls(pool, _cluster.PATIENCE_S), _runlog.web_access(pool)

    listed = company.client.list_runs()
    tokens = {run.name: run.attempts[-1].fencing_token async for run in listed if run.attempts}

    def is_stored(run: str) -> bool:
        body = {"run": run, "fencing_token": tokens[run]}
        page = web.post_any(urls, _runlog.READ_PATH, body, **access)
        return not page["excerpt"] and run.encode() in base64.b64decode(page["data"])

    with contextlib.closing(WebClient(_cluster.PATIENCE_S)) as web:
        return sum(await asyncio.gather(*(asyncio.to_thread(is_stored, run) for run in runs)))


if __name__ == "__main__":
    sys.exit(main())
