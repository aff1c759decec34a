"""A follower can end a session's stream before the worker has written its Hello."""

import asyncio
from unittest import mock

import grpc

from tests.support.api import until
from tocsin._transport.channel import Pool
from tocsin.v1 import worker_pb2
from tocsin.worker._link._connection import Connection


async def test_the_redirect_is_read_and_the_call_ends(monkeypatch):
    write = grpc.aio._call.StreamStreamCall.write

    async def redirect(requests, context):
        yield worker_pb2.SessionResponse(redirect={"leader_id": "n2"}).SerializeToString()

    async def write_late(call, frame):
        await call.initial_metadata()
        await asyncio.sleep(0.1)  # The end of the stream is invisible until its message is read.
        await write(call, frame)

    def open_calls():
        return [task for task in asyncio.all_tasks() if "_handle_status" in repr(task)]

    monkeypatch.setattr(grpc.aio._call.StreamStreamCall, "write", write_late)
    methods = {"Session": grpc.stream_stream_rpc_method_handler(redirect)}
    handler = grpc.method_handlers_generic_handler("tocsin.v1.WorkerService", methods)
    server = grpc.aio.server(handlers=[handler])
    pool = Pool({"n1": f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"})
    await server.start()
    connection = Connection(
        pool, float, 0, mock.Mock(), leases=list, is_idle=bool, on_call=mock.Mock()
    )
    try:
        assert (await connection.dial(worker_pb2.Hello())).reason == "NOT_LEADER"
        await until(lambda: not open_calls())
    finally:
        await pool.close()
        await server.stop(None)
