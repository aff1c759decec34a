"""The floor of `bench.hour`: bare gRPC exchanges the frames of one run with each worker.

It has TLS, a connection for each worker and the same cores, but no Raft, token or run log.
"""

import asyncio
import gc
import multiprocessing
import os
import resource
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any

import grpc

from bench._cluster import PATIENCE_S
from bench.fleet._packed import serve_poller_eagerly
from bench.fleet._steps import Found
from bench.fleet.company import NODE_CORES, WORKER_CORES
from tocsin._transport.stubs import FIXED_WINDOW
from tocsin.v1 import worker_pb2_grpc
from tocsin.v1.worker_pb2 import SessionRequest, SessionResponse
from tocsin_node.security import certs

RUNS = ["t1000/hourly/2027-01-01T00:00:00Z"]
PROMPT = SessionResponse(heartbeat_ack={"prompt": True})
# Each of a worker's frames, with the leader's answer. The handler starts after the second.
EXCHANGES = [
    (
        SessionRequest(heartbeat={"seq": 1}),
        SessionResponse(assignments={"groups": [{"common": {"handler": "work"}, "runs": RUNS}]}),
    ),
    (
        SessionRequest(credit={"slots": 7, "seen_assign_seq": 1}),
        SessionResponse(confirmed={"fencing_tokens": [1]}),
    ),
    (
        SessionRequest(completions={"seq": 1, "successes": {"runs": RUNS, "fencing_tokens": [1]}}),
        SessionResponse(completion_acks={"seq": 1, "rest_applied": True}),
    ),
]


def measure(workers: int) -> Found:
    spawn, found = multiprocessing.get_context("spawn"), {}
    results = spawn.Queue()
    sides = zip((_serve, _work), (NODE_CORES, WORKER_CORES), spawn.Pipe(), strict=True)
    for side, cores, pipe in sides:
        spawn.Process(
            target=_run, args=(side, cores[-1], workers, pipe, results), daemon=True
        ).start()
    for _ in range(2):
        found |= results.get(timeout=PATIENCE_S + workers / 10)
    return {name: round(value, 2) for name, value in found.items()}


def _run(
    side: Callable[[int, Connection], Awaitable[Found]],
    cores: str,
    workers: int,
    pipe: Connection,
    results: multiprocessing.Queue[Found],
) -> None:
    os.sched_setaffinity(0, map(int, cores.split(",")))
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    gc.disable()

    async def main() -> None:
        serve_poller_eagerly(asyncio.get_running_loop())
        results.put(await side(workers, pipe))
        await asyncio.sleep(PATIENCE_S)  # closing would disturb the other side

    asyncio.run(main())


async def _serve(workers: int, pipe: Connection) -> Found:
    due, done = asyncio.Event(), asyncio.Semaphore(0)

    class Service(worker_pb2_grpc.WorkerServiceServicer):
        async def Session(self, requests: AsyncIterator[SessionRequest], context: Any) -> None:  # noqa: N802
            await context.write(SessionResponse(welcome={}))
            await due.wait()
            await context.write(PROMPT)
            for _, answer in EXCHANGES:
                await context.read()
                await context.write(answer)
            done.release()
            await context.read()

    server = grpc.aio.server(options=FIXED_WINDOW)
    worker_pb2_grpc.add_WorkerServiceServicer_to_server(Service(), server)
    with tempfile.TemporaryDirectory() as folder:
        certs.ensure(Path(folder), "floor", ["n1"])
        authority = certs.Authority(Path(folder))
    key, certificate = authority.issue(certs.NodeName("floor", "n1"), days=1, hosts=["127.0.0.1"])
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, certificate)]))
    await server.start()
    pipe.send((port, authority.bundle))
    await asyncio.to_thread(pipe.recv)
    before_s = time.process_time()
    due.set()
    for _ in range(workers):
        await done.acquire()
    found = {"nodes_cpu_s": time.process_time() - before_s}
    await asyncio.to_thread(pipe.recv)
    return found


async def _work(workers: int, pipe: Connection) -> Found:
    (port, ca), streams = pipe.recv(), {}
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0), *FIXED_WINDOW]
    for _ in range(workers):
        trust = grpc.ssl_channel_credentials(ca)
        channel = grpc.aio.secure_channel(f"127.0.0.1:{port}", trust, options)
        streams[channel] = worker_pb2_grpc.WorkerServiceStub(channel).Session()
        await streams[channel].read()

    async def run_once(stream: grpc.aio.StreamStreamCall) -> float:
        await stream.read()
        answered_s = []
        for frame, _ in EXCHANGES:
            await stream.write(frame)
            await stream.read()
            answered_s.append(time.time() - due_s)
        return answered_s[1]

    due_s, before_s = time.time(), time.process_time()
    pipe.send("due")
    late_s = await asyncio.gather(*map(run_once, streams.values()))
    used_s = time.process_time() - before_s
    pipe.send("done")
    return {"median_s": median(late_s), "worst_s": max(late_s), "workers_cpu_s": used_s}
