"""A secured in-process cluster with the teams red and blue, and raw calls with any token."""

import asyncio
import contextlib
import importlib
import pkgutil

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

from tests.support.api import DEADLINE_S, config, refusal, rid, running, until
from tocsin import AsyncClient, v1
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.v1 import worker_pb2
from tocsin_node.leader import leases

RPCS = {
    rpc.name: rpc
    for module in pkgutil.iter_modules(v1.__path__, "tocsin.v1.")
    if module.name.endswith("_pb2")
    for service in importlib.import_module(module.name).DESCRIPTOR.services_by_name.values()
    for rpc in service.methods
}


class User:
    """One token at one node. Calls are not retried."""

    def __init__(self, channel, secret=None, token_id=""):
        self.channel, self.secret, self.token_id = channel, secret, token_id

    def open(self, method, /, metadata=(), timeout=DEADLINE_S, **fields):
        rpc = RPCS[method]
        kind = "_".join(
            "stream" if each else "unary" for each in (rpc.client_streaming, rpc.server_streaming)
        )
        request = GetMessageClass(rpc.input_type)
        start = getattr(self.channel, kind)(
            f"/{rpc.containing_service.full_name}/{method}",
            request_serializer=request.SerializeToString,
            response_deserializer=GetMessageClass(rpc.output_type).FromString,
        )
        if "request_id" in rpc.input_type.fields_by_name:
            fields.setdefault("request_id", rid())
        arguments = () if rpc.client_streaming else (request(**fields),)
        return start(*arguments, metadata=metadata, timeout=timeout)

    async def call(self, method, /, **fields):
        """The response, or the first one of a stream."""
        call, rpc = self.open(method, **fields), RPCS[method]
        if rpc.client_streaming and fields:
            await call.write(GetMessageClass(rpc.input_type)(**fields))
        try:
            return await (call.read() if rpc.server_streaming else call)
        finally:
            call.cancel()

    async def error(self, method, /, **fields):
        return await refusal(self.call(method, **fields))

    async def create(self, name, **fields):
        job = {"name": name, "handler": "h", "queue": name.partition("/")[0], **fields}
        return (await self.call("CreateJob", job=job)).job

    async def trigger(self, name, **fields):
        return (await self.call("TriggerJob", name=name, **fields)).run.name

    async def run(self, name):
        return (await self.call("GetRun", name=name)).run

    async def work(self, queue, **hello):
        session = Session(self.open("Session"))
        await session.send(hello=greeting(queue, **hello))
        session.welcome = await session.next("welcome")
        await session.send(credit={"slots": 10})
        return session


def greeting(queue, **fields):
    return {
        "worker_id": queue,
        "instance_id": "i",
        "queues": [queue],
        "handlers": ["h"],
        "slots": 10,
        **fields,
    }


class Session:
    def __init__(self, stream):
        self.stream = stream

    async def send(self, **frame):
        await self.stream.write(worker_pb2.SessionRequest(**frame))

    async def next(self, kind):
        while not (frame := await self.stream.read()).HasField(kind):
            pass
        return getattr(frame, kind)

    async def lease(self):
        return (await self.next("assignments")).items[0].lease

    async def report(self, **completions):
        await self.send(completions=completions)
        return (await self.next("completion_acks")).items[0].outcome


async def end_of(stream):
    """The reason of the error that ends a stream."""

    async def drain():
        while await stream.read() is not grpc.aio.EOF:
            pass

    return (await refusal(drain())).reason


class Teams:
    def __init__(self, cluster, admin, leader):
        self.cluster, self.admin, self.leader = cluster, admin, leader
        self.server = cluster.servers[leader]
        self.channels = []
        self.root = self.holder(None)

    def holder(self, secret, node=None, token_id=""):
        self.channels.append(self.cluster.connect(node or self.leader, secret).channel)
        return User(self.channels[-1], secret, token_id)

    async def user(self, *roles, name=None, node=None, **options):
        issued = await self.admin.create_token(name or rid(), roles, **options)
        return self.holder(issued.secret, node, issued.token.id)

    async def policy(self, *arguments, **fields):
        await self.admin.apply_access(
            AccessPolicy(namespaces=[NamespacePolicy(*arguments, **fields)])
        )

    async def replicated(self):
        index = self.server.group.replica.state.index
        servers = self.cluster.servers.values()
        await until(lambda: all(each.group.replica.state.index >= index for each in servers))


@contextlib.asynccontextmanager
async def secured(settings):
    async with running(settings) as cluster, AsyncClient(credentials=cluster.admin_file) as admin:
        found = Teams(cluster, admin, await cluster.leader())
        for team in ("red", "blue"):
            await found.policy(team, [team])
        try:
            yield found
        finally:
            await asyncio.gather(*(channel.close() for channel in found.channels))


@pytest.fixture
async def teams(tmp_path, monkeypatch):
    # A `Session` never confirms its leases, and a busy machine can pause a test for seconds.
    monkeypatch.setattr(leases, "UNCONFIRMED_MS", int(3 * DEADLINE_S * 1_000))
    async with secured(config(tmp_path, secured=True)) as found:
        yield found


@pytest.fixture
async def teams_on_three(tmp_path):
    async with secured(config(tmp_path, 3, secured=True)) as found:
        yield found
