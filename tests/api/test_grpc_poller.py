"""A busy event loop keeps up with the frames of many gRPC streams."""

import asyncio
import subprocess
import sys
import time

import grpc

from tocsin_node.runtime.poller import serve_poller_eagerly

STREAMS, ROUNDS = 300, 5


async def echo(frames, call):
    async for frame in frames:
        await call.write(frame)


async def count_iterations():
    """Loop iterations that all streams need for their round trips, if each iteration is slow."""
    serve_poller_eagerly(asyncio.get_running_loop())
    methods = {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()

    async def talk(call, rounds):
        for _ in range(rounds):
            await call.write(b"x")
            assert await call.read() == b"x"

    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        calls = [channel.stream_stream("/test/Echo")() for _ in range(STREAMS)]
        await asyncio.gather(*(talk(call, 1) for call in calls))
        talking, iterations = asyncio.gather(*(talk(call, ROUNDS) for call in calls)), 0
        while not talking.done():
            time.sleep(0.005)  # noqa: ASYNC251 - stands for other work on the loop
            await asyncio.sleep(0)
            iterations += 1
        await talking
    await server.stop(0)
    return iterations


def test_many_frames_arrive_in_one_iteration():
    # In its own process, because the other loops of this one would help to read the socket.
    iterations = int(subprocess.check_output([sys.executable, "-P", __file__], timeout=120))
    assert iterations < STREAMS * ROUNDS  # one event per iteration needs four times as many


if __name__ == "__main__":
    print(asyncio.run(count_iterations()))
