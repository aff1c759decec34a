"""`bench.shards --bulk`: storing interleaved jobs, listing their runs, and moving a namespace."""

import argparse
import dataclasses
import gc
import sys
import time
from collections.abc import Awaitable
from typing import Any

import grpc

from bench import _cluster, _load, _shards, mixed
from bench._cluster import Cluster
from tocsin import AsyncClient, Job
from tocsin.shards import MoveState
from tocsin.v1 import cluster_pb2, cluster_pb2_grpc

TARGETS = {"store_s": 1.5, "store_cpu_s": 1.5, "list_s": 2.0, "list_cpu_s": 2.0}
FIGURES = (*TARGETS, "move_s", "move_cpu_s", "move_elections")
MOVED = "moved"
NOT_YET_S = 86_400


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    """No worker runs, so each job's one run stays pending."""
    is_sharded = options.only == "sharded"
    jobs = list(mixed.workload_of(options).jobs(options.jobs, [int(time.time()) + NOT_YET_S]))
    gc.freeze()
    async with cluster.client() as client:
        await _shards.grow_to(cluster, client, options.shards if is_sharded else 1)
        found = await _timed(cluster, "store", _load.store(client, jobs))
        found["shares"] = [round(s.job_count / len(jobs), 3) for s in await client.list_shards()]
        await client.trigger_many([job.name for job in jobs])
        listed: set[str] = set()
        found |= await _timed(cluster, "list", _list_runs(client, listed))
        if is_sharded:
            found |= await _move(cluster, client, jobs)
    lost = sum(job.name not in listed for job in jobs)
    return found | dict.fromkeys(mixed.FAULTS, 0) | {"lost": lost}


async def _timed(cluster: Cluster, name: str, work: Awaitable[object]) -> dict[str, Any]:
    """The wall time, and the CPU time of all nodes and this client."""
    nodes, own_s, began_s = cluster.cpu_s(), time.process_time(), time.monotonic()
    await work
    wall_s, cpu_s = time.monotonic() - began_s, time.process_time() - own_s
    cpu_s += sum(_cluster.used_s(nodes, cluster.cpu_s()).values())
    print(f"{name}: {wall_s:.1f} s, {cpu_s:.1f} s of CPU", file=sys.stderr)
    return {f"{name}_s": round(wall_s, 2), f"{name}_cpu_s": round(cpu_s, 2)}


async def _list_runs(client: AsyncClient, jobs: set[str]) -> None:
    async for run in client.list_runs():
        jobs.add(run.job)


async def _move(cluster: Cluster, client: AsyncClient, jobs: list[Job]) -> dict[str, Any]:
    """Stores the same jobs in one namespace, and moves that to another shard."""
    own = [dataclasses.replace(job, name=f"{MOVED}/job{n}") for n, job in enumerate(jobs)]
    await _load.store(client, own)
    target = 1 if (await client.locate_namespaces([MOVED]))[MOVED] == 0 else 0

    async def move() -> None:
        started = await client.move_namespaces([MOVED], to=target)
        ended = await client.wait_for_move(started, timeout=_cluster.PATIENCE_S + len(jobs) / 500)
        if ended.state is not MoveState.DONE:
            raise RuntimeError(f"the move failed: {ended.detail}")

    terms = await _terms(client)
    found = await _timed(cluster, "move", move())
    return found | {"move_elections": await _terms(client) - terms}


async def _terms(client: AsyncClient) -> int:
    """The sum of the shards' Raft terms, which every election raises."""
    total = 0
    for shard in await client.list_shards():
        async with grpc.aio.insecure_channel(shard.api_addresses[shard.leader_id]) as channel:
            request = cluster_pb2.GetStatusRequest(own_shard_only=True)
            total += (await cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus(request)).term
    return total
