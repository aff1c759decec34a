"""What an idle fleet costs: the nodes' CPU, and a lone job's start."""

import asyncio
from argparse import Namespace

from bench._cluster import spread
from bench.fleet._steps import Found, period, progress
from bench.fleet.company import running


async def idle(options: Namespace) -> Found:
    """Every other round reverses the order, to cancel drift."""
    rounds = []
    for number in range(options.rounds):
        sides = [_alone, _with_fleet, _other][:: -1 if number % 2 else 1]
        rounds.append({side.__name__[1:]: await side(options) for side in sides})
        progress("ratios", _ratios(**rounds[-1]))
    ratios = [_ratios(**each) for each in rounds]
    return {"rounds": rounds} | {key: spread([r[key] for r in ratios]) for key in ratios[0]}


def _ratios(alone: Found, with_fleet: Found, other: Found) -> dict[str, float]:
    return {
        "cpu_ratio": with_fleet["nodes_percent"] / other["nodes_percent"],
        "lateness_ratio": with_fleet["lateness_ms"] / alone["lateness_ms"],
    }


async def _alone(options: Namespace) -> Found:
    async with running(options.teams) as company:
        await company.start_tick()
        return await period(company, options.seconds / 3)


async def _with_fleet(options: Namespace) -> Found:
    async with running(options.teams) as company:
        await company.start_tick()
        fleet = await company.start_workers(options.workers).connected()
        await asyncio.sleep(options.seconds)  # until every worker has begun to send heartbeats
        return await period(company, options.seconds, fleet)


async def _other(options: Namespace) -> Found:
    async with running(options.teams, version=options.against) as company:
        await company.start_tick()
        # Release 0.4.0 collapses if they arrive much faster.
        fleet = await company.start_workers(options.workers // 10, per_s=30).connected()
        await asyncio.sleep(options.seconds / 6)
        return await period(company, options.seconds / 3, fleet)
