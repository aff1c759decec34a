"""Three nodes in three regions: a worker's rate, beside the leader and far from every node.

A proxy on loopback stands in for the distance. It delays every byte to and from a node by the same
time, and loses none. The nodes have the default `raft.profile`.

    python -m bench.regions [--one-way-ms 35] [--seconds 8] [--json]
"""

import argparse
import asyncio
import contextlib
import functools
import json
import re
import statistics
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench import _cluster
from bench._cluster import COMPILED, Cluster, until
from tocsin import AsyncClient, Context, Worker
from tocsin_node.runtime.ports import free_ports

WARM_UP_S = 1
TRIGGER_COUNT = 20  # single calls whose time is measured
IN_ORDER = {
    "overlap": "in_order",
    "params": {"account": {"default": "a"}},
    "concurrency_key": "account-{{param.account}}",
}


@dataclass(frozen=True)
class Shape:
    """A backlog for one worker. It must outlast the measurement."""

    run_count: int
    handler_ms: int = 0
    slots: int = 8
    options: dict[str, Any] = field(default_factory=lambda: {"overlap": "allow"})


SHAPES = {
    "empty": Shape(15_000),
    "empty_one_attempt": Shape(2_000, options={"overlap": "allow", "max_attempts": 1}),
    "100_ms": Shape(1_000, handler_ms=100),
    "100_ms_128_slots": Shape(8_000, handler_ms=100, slots=128),
    "one_key_in_order": Shape(200, options=IN_ORDER),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n", maxsplit=1)[0])
    parser.add_argument("--one-way-ms", type=int, default=35)
    parser.add_argument("--seconds", type=int, default=8, help="for each rate")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    parser.add_argument("--proxy", type=json.loads, help=argparse.SUPPRESS)
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.proxy:
        asyncio.run(_proxy(options.proxy, options.one_way_ms / 1_000))
    elif options.worker:
        _work(*options.worker)
    else:
        found = {"bench": "regions", "one_way_ms": options.one_way_ms, **_cluster.surroundings()}
        _cluster.report(found | _run(options), as_json=options.json)


def _run(options: argparse.Namespace) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="tocsin-bench-") as folder:
        cluster = Cluster(Path(folder), 3)
        own_ports = _listen_behind_proxy(cluster.scratch.config)
        try:
            proxy = ["--proxy", json.dumps(own_ports), "--one-way-ms", str(options.one_way_ms)]
            _start(cluster, "proxy", proxy)
            cluster.start()
            return asyncio.run(_measure(cluster, own_ports, options.seconds))
        finally:
            cluster.scratch.stop()


def _start(cluster: Cluster, name: str, arguments: list[str]) -> None:
    cluster.scratch.environment[name] = COMPILED
    cluster.scratch.start(name, ["-m", "bench.regions", *arguments])


def _listen_behind_proxy(config: Path) -> dict[str, int]:
    """Moves each listener to another port. Returns those ports by the advertised ones."""
    text = config.read_text()
    advertised = re.findall(r"127\.0\.0\.1:(\d+)", text)
    unused = (port for port in free_ports(2 * len(advertised)) if str(port) not in advertised)
    own_ports = dict(zip(advertised, unused, strict=False))

    def with_listeners(node: re.Match[str]) -> str:
        raft, api = own_ports[node[1]], own_ports[node[2]]
        return f'{node[0]}, listen: {{raft: "127.0.0.1:{raft}", api: "127.0.0.1:{api}"}}'

    addresses = r'raft: "127\.0\.0\.1:(\d+)", api: "127\.0\.0\.1:(\d+)"'
    config.write_text(re.sub(addresses, with_listeners, text))
    return own_ports


async def _measure(cluster: Cluster, own_ports: dict[str, int], seconds: int) -> dict[str, Any]:
    text = cluster.scratch.config.read_text()
    api_ports = dict(re.findall(r'id: (\w+), raft: "[^"]+", api: "127\.0\.0\.1:(\d+)"', text))
    found: dict[str, Any] = {}
    async with cluster.client() as client:
        leader, first_term = await cluster.leader(client)
        places = {"far": api_ports.values(), "near": [own_ports[api_ports[leader]]]}
        for place, ports in places.items():
            endpoints = ",".join(f"127.0.0.1:{port}" for port in ports)
            found[f"{place}_runs_per_s"] = {
                name: await _rate(
                    cluster, client, f"{place}-{name}", shape, endpoints=endpoints, seconds=seconds
                )
                for name, shape in SHAPES.items()
            }
        found["far_trigger_ms"] = await _trigger_ms(client)
        _, last_term = await cluster.leader(client)
    return found | {"elections": last_term - first_term}


async def _rate(
    cluster: Cluster, client: AsyncClient, name: str, shape: Shape, *, endpoints: str, seconds: int
) -> float:
    """Handler calls per second."""
    arguments = {"ms": shape.handler_ms}
    await client.apply_job(name, handler="work", queue=name, args=arguments, **shape.options)
    await client.trigger_many([name] * shape.run_count)
    calls = cluster.scratch.folder / f"{name}.calls"
    calls.touch()

    async def has_started() -> bool:
        if name in cluster.scratch.dead():
            raise RuntimeError(f"the worker exited: {cluster.scratch.tail(name)}")
        return calls.stat().st_size > 0

    _start(cluster, name, ["--worker", endpoints, str(shape.slots), str(calls)])
    await until("the worker starts a run", has_started, patience_s=30)
    await asyncio.sleep(WARM_UP_S + seconds)
    cluster.scratch.kill(name)
    await client.delete_job(name, cancel_active_runs=True)
    first_s, *later = map(float, calls.read_text().split())
    times = [each for each in later if each > first_s + WARM_UP_S]
    return round((len(times) - 1) / (times[-1] - times[0]), 1)


async def _trigger_ms(client: AsyncClient) -> int:
    await client.apply_job("unserved", handler="work", overlap="allow")
    times = []
    for _ in range(TRIGGER_COUNT):
        began_s = time.monotonic()
        await client.trigger("unserved")
        times.append(time.monotonic() - began_s)
    return round(1_000 * statistics.median(times))


def _work(endpoints: str, slots: str, calls: str) -> None:
    worker = Worker(endpoints.split(","), queues=[Path(calls).stem], slots=int(slots))
    with Path(calls).open("a", buffering=1) as file:

        @worker.handler
        async def work(context: Context, ms: int, account: str = "") -> None:
            print(time.time(), file=file)
            if ms:
                await asyncio.sleep(ms / 1_000)

        worker.run()


async def _proxy(own_ports: dict[str, int], delay_s: float) -> None:
    async with asyncio.TaskGroup() as tasks:
        for advertised, own in own_ports.items():
            relay = functools.partial(_relay, own, delay_s)
            server = await asyncio.start_server(relay, "127.0.0.1", int(advertised))
            tasks.create_task(server.serve_forever())


async def _relay(
    port: int, delay_s: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    await asyncio.sleep(2 * delay_s)  # TCP's handshake
    with contextlib.closing(writer), contextlib.suppress(OSError):
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(
            _copy_late(reader, node_writer, delay_s), _copy_late(node_reader, writer, delay_s)
        )


async def _copy_late(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float
) -> None:
    loop = asyncio.get_running_loop()
    with contextlib.closing(writer):
        with contextlib.suppress(OSError):
            while data := await reader.read(256 * 1024):
                loop.call_later(delay_s, writer.write, data)
        await asyncio.sleep(delay_s)  # for the last writes


if __name__ == "__main__":
    main()
