"""The HTTP/2 frames that gRPC adds to the messages between a worker and a node."""

import asyncio
import contextlib
import struct

import grpc

from tocsin._transport.stubs import MESSAGE_BYTES_MAX, RARE_PING_MS, open_channel
from tocsin_node.server import SERVER_OPTIONS

PREFACE_BYTES = 24
SETTINGS, PING, WINDOW_UPDATE = 4, 6, 8
INITIAL_WINDOW_SIZE = 4


async def relay_frames(reader, writer, frames):
    with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, OSError):
        while True:
            header = await reader.readexactly(9)
            body = await reader.readexactly(int.from_bytes(header[:3]))
            frames.append((header[3], body))
            writer.write(header + body)


async def test_messages_cause_no_pings_and_the_windows_hold_the_largest_message():
    sent, received, ended = [], [], asyncio.Event()

    async def echo(request, _):
        return request

    async def relay(reader, writer):
        from_node, to_node = await asyncio.open_connection("127.0.0.1", port)
        to_node.write(await reader.readexactly(PREFACE_BYTES))
        await asyncio.gather(
            relay_frames(reader, to_node, sent), relay_frames(from_node, writer, received)
        )
        ended.set()

    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    handler = grpc.method_handlers_generic_handler("test", methods)
    server = grpc.aio.server(handlers=[handler], options=SERVER_OPTIONS)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with await asyncio.start_server(relay, "127.0.0.1", 0) as proxy:
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        async with open_channel(address, ping_ms=RARE_PING_MS) as channel:
            for _ in range(5):
                assert await channel.unary_unary("/test/Echo")(b"hello") == b"hello"
            directions = list(sent), list(received)
        await server.stop(None)
        await ended.wait()

    for frames in directions:
        assert PING not in [kind for kind, _ in frames]
        settings = b"".join(body for kind, body in frames if kind == SETTINGS)
        assert dict(struct.iter_unpack("!HI", settings))[INITIAL_WINDOW_SIZE] >= MESSAGE_BYTES_MAX
        added = sum(int.from_bytes(body) for kind, body in frames if kind == WINDOW_UPDATE)
        assert 65_535 + added >= MESSAGE_BYTES_MAX
