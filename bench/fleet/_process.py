"""A process of scripted workers: python -m bench.fleet._process PLAN. It ends with its parent."""

import asyncio
import gc
import json
import sys
from pathlib import Path
from typing import Any

from bench.fleet._counts import publish
from bench.fleet._link import counts
from bench.fleet._paced import Paced
from bench.fleet._scripted import Scripted
from bench.fleet._stand_in import Slots, StandIn
from tocsin.v1 import worker_pb2

CONNECTING_MAX = 30  # sessions, unless the plan gives a rate


async def run(plan: dict[str, Any]) -> None:
    loop = asyncio.get_running_loop()
    began = loop.time()
    sessions = (each for worker in plan["workers"] for each in sessions_of(plan, *worker))
    async with asyncio.TaskGroup() as tasks:
        for number, session in enumerate(sessions):
            tasks.create_task(session.run())
            if plan["per_s"] and (early_s := began + number / plan["per_s"] - loop.time()) > 0:
                await asyncio.sleep(early_s)
            while not plan["per_s"] and _connecting(number) > CONNECTING_MAX:  # noqa: ASYNC110
                await asyncio.sleep(0.005)


def _connecting(started: int) -> int:
    return started - counts["connected"] - counts["refused"]


def sessions_of(plan: dict[str, Any], name: str, queue: str, token: str) -> list[Scripted]:
    """Only a plan of current workers lists `shards`."""
    if "shards" not in plan:
        kind = Paced if plan["paced"] else Scripted
        return [kind(_hello(plan, name, queue), token, plan["endpoints"])]
    slots = Slots(_hello(plan, name, queue)) if len(plan["shards"]) > 1 else None
    return [
        StandIn(_hello(plan, name, queue), token, endpoints, shard, slots)
        for shard, endpoints in plan["shards"]
    ]


def _hello(plan: dict[str, Any], name: str, queue: str) -> worker_pb2.Hello:
    return worker_pb2.Hello(
        worker_id=name,
        instance_id=name,
        queues=[queue],
        handlers=["work", "slow" if "shards" in plan else "long"],
        slots=plan["slots"],
        host=name if plan.get("hosts") else "",
        features=["params", "fan-out", "http-services"],
        reads_groups=True,
        reads_columns=True,
        reads_confirmations=True,
        reads_shards=True,
        prefetches=plan.get("prefetch", False),
    )


def main(path: Path) -> None:
    plan = json.loads(path.read_text())
    gc.set_threshold(50_000, 1, 10**9)  # a full collection would stall every worker at once
    Scripted.echo = plan.get("echo", False)
    StandIn.parks = plan.get("parks", False)
    with path.with_suffix(".starts").open("w", buffering=1) as StandIn.starts:
        publish(counts, path.with_suffix(".counts"))
        asyncio.run(run(plan))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
