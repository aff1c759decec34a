"""A process of scripted workers: python -m bench.fleet._process PLAN. It ends with its parent."""

from __future__ import annotations

import asyncio
import gc
import json
import sys
from pathlib import Path

from bench.fleet._counts import publish
from bench.fleet._link import counts
from bench.fleet._paced import Paced
from bench.fleet._scripted import Scripted
from tocsin.v1 import worker_pb2


async def main(path: Path) -> None:
    plan = json.loads(await asyncio.to_thread(path.read_text))
    publish(counts, path.with_suffix(".counts"))
    gc.set_threshold(50_000, 1, 10**9)  # a full collection would stall every worker at once
    kind = Paced if plan["paced"] else Scripted
    kind.echo = plan["echo"]
    loop = asyncio.get_running_loop()
    began = loop.time()
    async with asyncio.TaskGroup() as tasks:
        for number, (name, queue, token) in enumerate(plan["workers"]):
            hello = worker_pb2.Hello(
                worker_id=name,
                instance_id=name,
                queues=[queue],
                handlers=["work", "long"],
                slots=plan["slots"],
                host=name if plan["hosts"] else "",
                features=["params", "fan-out", "http-services"],
                reads_groups=True,
                reads_columns=True,
                reads_confirmations=True,
                reads_shards=True,
            )
            tasks.create_task(kind(hello, token, plan["endpoints"]).run())
            if plan["per_s"] and (early_s := began + number / plan["per_s"] - loop.time()) > 0:
                await asyncio.sleep(early_s)
            while not plan["per_s"] and number - counts["connected"] - counts["refused"] > 30:  # noqa: ASYNC110
                await asyncio.sleep(0.005)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
