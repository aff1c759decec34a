"""One-item writes over the API: triggers of a job, many outstanding.

Each is a call of `client.trigger`, as programs make it; nothing of it is batched by the caller. The
client has those that are outstanding together share one stream. `unary` is the same made by a gRPC
call each, as clients without that do, and with a single one outstanding.

    python -m bench.propose [--calls 20000] [--unary 2000] [--outstanding 256] [--json]
"""

import argparse
import asyncio
import resource
import time
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from bench import _cluster
from bench._cluster import Cluster, summary, used_us
from tocsin import Job, OverlapPolicy
from tocsin.v1 import job_pb2, job_pb2_grpc


def main() -> None:
    parser = _cluster.parser(__doc__, calls=20_000, unary=2_000, outstanding=256)
    _cluster.run("propose", parser.parse_args(), measure)


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with cluster.client() as client:
        leader_id, _ = await cluster.leader(client)
        allow = OverlapPolicy.ALLOW
        await client.create_job(Job(name="propose", handler="noop", overlap_policy=allow))
        streamed = await _rate(
            cluster, options.calls, options.outstanding, lambda _: client.trigger("propose")
        )
        async with grpc.aio.insecure_channel(client.nodes[leader_id]) as channel:
            jobs: Any = job_pb2_grpc.JobServiceStub(channel)

            def trigger(number: int) -> Awaitable[Any]:
                request_id = f"unary-{number}"
                request = job_pb2.TriggerJobRequest(name="propose", request_id=request_id)
                return jobs.TriggerJob(request)

            unary = await _rate(cluster, options.unary, options.outstanding, trigger)
            one = await _rate(
                cluster, options.unary // 10, 1, lambda number: trigger(options.unary + number)
            )
    return {
        **streamed,
        **{f"unary_{name}": value for name, value in unary.items()},
        "unary_one_outstanding_ms": one["call_ms"],
    }


async def _rate(
    cluster: Cluster, calls: int, outstanding: int, trigger: Callable[[int], Awaitable[Any]]
) -> dict[str, Any]:
    """Makes so many calls, of which so many are outstanding all the time.

    Returns:
        `cpu_us_per_call` is that of all nodes, `client_us_per_call` that of this process.
    """
    numbers = iter(range(calls))
    taken_ms: list[float] = []

    async def caller() -> None:
        for number in numbers:
            began = time.monotonic()
            await trigger(number)
            taken_ms.append((time.monotonic() - began) * 1_000)

    cpu_before, own_before, began = cluster.cpu_s(), _own_s(), time.monotonic()
    await asyncio.gather(*(caller() for _ in range(outstanding)))
    took_s, cpu_after = time.monotonic() - began, cluster.cpu_s()
    return {
        "calls_per_s": round(calls / took_s),
        "call_ms": summary(taken_ms),
        "cpu_us_per_call": used_us(cpu_before, cpu_after, calls),
        "client_us_per_call": round((_own_s() - own_before) * 1e6 / calls, 1),
    }


def _own_s() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


if __name__ == "__main__":
    main()
