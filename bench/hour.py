"""The top of the hour: each team has one scheduled run that logs a line, due in the same second.

Every team has a real worker, or a stand-in that keeps no logs. TLS, tokens and the archive are on.
One fleet measures each case in turn; bench/README.md describes the cases. The exit code is 1 unless
this checkout runs every handler once, not early and to its end, and stores its log.

    python -m bench.hour [instant 1-10s kill@-2 freeze@1 starved] [--teams 2000] [--against COMMIT]
"""

import argparse
import asyncio
import functools
import itertools
import sys

from bench import _cluster
from bench.fleet import floor
from bench.fleet._steps import Found
from bench.fleet.cases import Case, parse_case
from bench.fleet.company import has_standbys, running
from bench.fleet.due_time import DueTime
from bench.fleet.outcomes import WRONG
from bench.fleet.trial import UNPACED_MAX, Trial, alternate

COMPARED = ("median_s", "worst_s", "nodes_cpu_s", "leader_cpu_s", "workers_cpu_s")
IDLE = ("idle_percent", "idle_mb")
SUMMED = ("releases", "reconnects", "elections", *WRONG)


def main() -> int:
    options = parse_options(sys.argv[1:])
    found = {"bench": "hour", "teams": options.teams} | _cluster.surroundings()
    found |= asyncio.run(compare(options) if options.against else measure(options))
    if options.floor:
        found["floor"] = floor.measure(options.teams)
    _cluster.report(found, as_json=options.json)
    results = [each[case.name] for each in found.get("this", [found]) for case in options.cases]
    return any(each.get("logs", 0) < options.logs or any(map(each.get, WRONG)) for each in results)


def parse_options(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    examples = "such as instant, 1-10s, kill@-2, freeze@1, starved or 5s,kill@3"
    add("cases", nargs="*", type=parse_case, default=[Case("hour")], metavar="CASE", help=examples)
    add("--teams", type=int, default=2_000)
    add("--idle", type=float, default=6, help="seconds of idle cost to measure before each case")
    add("--logs", type=int, help="how many logs to read back after each case; default: all")
    add("--stand-ins", action="store_true", help="scripted workers, which keep no logs")
    add("--against", metavar="VERSION", help="a commit or checkout to alternate with")
    add("--pairs", type=int, default=3)
    add("--version", default="", help="a commit or checkout to measure instead of this one")
    add("--workers-of", metavar="VERSION", help="default: the version of the nodes")
    add("--floor", action=argparse.BooleanOptionalAction, default=True, help="measure bare gRPC")
    add("--json", action="store_true", help="one JSON line")
    options = parser.parse_args(arguments)
    if options.logs is None or options.logs > options.teams:
        options.logs = options.teams
    if min(options.teams, options.pairs, options.logs) <= 0 or options.idle < 0:
        parser.error("--teams, --pairs and --logs must be positive, and --idle at least 0")
    if options.stand_ins:
        options.logs = 0
    if len({case.name for case in options.cases}) < len(options.cases):
        parser.error("each case may be given only once")
    return options


async def compare(options: argparse.Namespace) -> Found:
    cases = [case.name for case in options.cases]
    figures = list(itertools.product(cases, COMPARED + IDLE if options.idle else COMPARED))
    counts = list(itertools.product(cases, SUMMED))
    once = functools.partial(measure, options)
    return await alternate(once, options.against, options.pairs, figures, counts)


async def measure(options: argparse.Namespace, version: str = "", seed: int = 0) -> Found:
    version = version or options.version
    library = options.workers_of or version
    stands_by = options.teams > UNPACED_MAX and has_standbys(version) and has_standbys(library)
    async with running(options.teams, version=version, web=not options.stand_ins) as company:
        trial = Trial(company, busy=0, seed=seed)
        if options.stand_ins:
            await trial.start_stand_ins(library)
        else:
            await trial.start({"logs": True, "version": library})
        found = {}
        previous = None
        for number, case in enumerate(options.cases):
            due = DueTime(trial, case, f"hourly-{number}", idle_s=options.idle, logs=options.logs)
            await due.prepare(asyncio.create_task(_settle(trial, previous, stands_by=stands_by)))
            await due.measure()
            found[case.name] = due.found
            previous = due
        trial.fleets[0].stop()
        await due.check()
    return found


async def _settle(trial: Trial, previous: DueTime | None, *, stands_by: bool) -> None:
    if previous:
        await previous.check()
    await trial.until_connected()
    if stands_by:
        await trial.until_covered()


if __name__ == "__main__":
    sys.exit(main())
