"""Compares scripted workers with real processes: what they send, and what it costs the nodes."""

import asyncio
import signal
from argparse import Namespace

from bench.fleet._steps import Found, progress
from bench.fleet.company import PACED_RELEASE, Company, Fleet, running

COUNTED = ("frames", "calls", "dials", "channels")
KINDS = {
    "scripted 0.4.0": {"paced": False, "per_s": 40},
    "real 0.4.0": {"paced": False, "real": True},
    "scripted paced": {"per_s": 40},
    "real paced": {"real": True, "version": PACED_RELEASE},
}
OTHERS = 300  # enough for the leader to set a pace
_REFUSING_NODE = """
from tocsin_node.__main__ import main
from tocsin_node.service.workers import service
service.SESSIONS_MAX = 0
main()
"""


async def likeness(options: Namespace) -> Found:
    """The counts are per worker and period. They may differ by one, plus a third."""
    async with running(options.teams) as company:
        others = await company.start_workers(OTHERS).connected()
        cost, before = {}, await _nodes_percent(company, options.seconds)
        for name, kind in KINDS.items():  # one at a time, because heartbeats share work
            fleet = await company.start_workers(options.workers, **kind).connected()
            cost[name] = round(await _nodes_percent(company, options.seconds) - before, 1)
            fleet.stop()
        fleets = {
            name: await company.start_workers(options.workers // 3, **kind).connected()
            for name, kind in KINDS.items()
        }
        found = {"idle": await _sent(fleets, options.seconds)}
        scratch = company.scratch
        scratch.signal((await company.status()).leader_id, signal.SIGSTOP)
        found["frozen"] = await _sent(fleets, options.seconds)
        others.stop()
        for node in scratch.node_ids:
            scratch.kill(node)
            scratch.start(node, ["-c", _REFUSING_NODE, "--node", node, "-c", str(scratch.config)])
        await company.status()
        await asyncio.sleep(options.seconds / 2)
        found["refusing"] = await _sent(fleets, options.seconds)
    unlike = [
        f"{phase}: {key} of {kind}"
        for phase, sent in found.items()
        for kind in ("0.4.0", "paced")
        for key, real in sent[f"real {kind}"].items()
        if abs(sent[f"scripted {kind}"][key] - real) > 1 + real / 3
    ]
    return found | {"added_nodes_percent": cost, "broken": unlike}


async def _nodes_percent(company: Company, seconds: float) -> float:
    before = company.cpu_s()
    await asyncio.sleep(seconds)
    return (company.cpu_s() - before) * 100 / seconds


async def _sent(fleets: dict[str, Fleet], seconds: float) -> Found:
    before = {name: each.counts() for name, each in fleets.items()}
    await asyncio.sleep(seconds)
    found = {}
    for name, each in fleets.items():
        sent = each.counts() - before[name]
        found[name] = {key: round(sent[key] / each.size, 1) for key in COUNTED}
    return progress("sent", found)
