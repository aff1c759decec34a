"""Whole nodes in this process, reached over real channels, with quick elections."""

import contextlib
import functools
import itertools
from collections.abc import AsyncIterator, Awaitable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from tests.support import async_waiting
from tests.support.raft import free_address
from tocsin._transport import credentials
from tocsin._transport.channel import open_channel
from tocsin.v1 import (
    calendar_pb2_grpc,
    cluster_pb2_grpc,
    job_pb2,
    job_pb2_grpc,
    run_pb2_grpc,
    worker_pb2_grpc,
)
from tocsin_node.config import Config, parse
from tocsin_node.core.command import SCHEMA
from tocsin_node.security.provision import ADMIN_FILE, secure_in_place
from tocsin_node.server import Server

DEADLINE_S = 20.0


def config_text(nodes: int, *, more: str = "", timeout: str = "") -> str:
    """A cluster.yaml whose election timeouts suit a loop that several nodes share."""
    # One node alone is disturbed by nobody, so it may stand for election at once.
    timeout = timeout or ("[60ms, 80ms]" if nodes == 1 else "[400ms, 800ms]")
    heartbeat = "15ms" if nodes == 1 else "80ms"
    lines = [
        "version: 1",
        "cluster_id: test",
        "nodes:",
        *(
            f'  - {{id: n{number}, raft: "{free_address()}", api: "{free_address()}"}}'
            for number in range(1, nodes + 1)
        ),
        "data_dir: data",
        f"raft: {{election_timeout: {timeout}, heartbeat_interval: {heartbeat}, "
        "segment: 4MiB, disk_reserve: 1MiB}",
        more,
    ]
    return "\n".join(lines) + "\n"


def config(
    folder: Path, nodes: int = 1, *, more: str = "", secured: bool = False, timeout: str = ""
) -> Config:
    """With `secured`, also writes cluster.yaml, certs/ and admin.cred into the folder."""
    text, path = config_text(nodes, more=more, timeout=timeout), folder / "cluster.yaml"
    if secured:
        folder.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        secure_in_place(path)
        text = path.read_text()
    return parse(text, path=path, env={})


until = functools.partial(async_waiting.until, within_s=DEADLINE_S)


class TokenChannel:
    """A channel that adds a bearer token to every call, and asks for the errors of shards."""

    def __init__(self, channel, token):
        self._channel = channel
        self._headers = [("tocsin-shard-aware", "1")]
        if token:
            self._headers.append(("authorization", f"Bearer {token}"))

    def __getattr__(self, name):
        found = getattr(self._channel, name)
        if not name.startswith(("unary_", "stream_")):
            return found

        def method(*args, **kwargs):
            call = found(*args, **kwargs)
            return lambda *a, metadata=(), **k: call(*a, metadata=(*metadata, *self._headers), **k)

        return method


class Stubs:
    """One node, as a client of its own channel sees it."""

    def __init__(self, address: str, ca: str = "", token: str = "") -> None:
        self.address = address
        channel = open_channel(address, ca.encode()) if ca else grpc.aio.insecure_channel(address)
        self.channel: Any = TokenChannel(channel, token)
        self.jobs: Any = job_pb2_grpc.JobServiceStub(self.channel)
        self.runs: Any = run_pb2_grpc.RunServiceStub(self.channel)
        self.workers: Any = worker_pb2_grpc.WorkerServiceStub(self.channel)
        self.calendars: Any = calendar_pb2_grpc.CalendarServiceStub(self.channel)
        self.cluster: Any = cluster_pb2_grpc.ClusterServiceStub(self.channel)


@dataclass
class ServerCluster:
    config: Config
    servers: dict[str, Server] = field(default_factory=dict)
    stubs: dict[str, Stubs] = field(default_factory=dict)
    fatal: list[BaseException] = field(default_factory=list)

    @property
    def admin_file(self) -> Path:
        """The root admin's credential file of a secured cluster."""
        return self.config.path.with_name(ADMIN_FILE)

    def connect(self, node_id: str, token: str | None = None) -> Stubs:
        """A new channel, which the caller closes. Token None is the root admin's; "" is none."""
        address = self.config.node(node_id).api_address
        if self.config.auth is None:
            return Stubs(address)
        admin = credentials.read(self.admin_file)
        return Stubs(address, admin.ca, admin.token if token is None else token)

    async def start(self) -> None:
        for node_id in self.config.node_ids:
            server = Server(self.config, node_id, on_fatal=self.fatal.append)
            await server.start()
            self.servers[node_id] = server
            self.stubs[node_id] = self.connect(node_id)
        await self.upgraded()

    async def upgraded(self) -> None:
        """Waits until a node serves with the newest schema and, if configured, authentication.

        A new leader serves just before it enables them. Clients retry a request that arrives in
        between, but the raw calls of tests do not.
        """

        def ready(node_id: str) -> bool:
            state = self.servers[node_id].group.replica.state
            return state.schema == (self.config.held_schema or SCHEMA) and (
                self.config.auth is None or state.access.enabled
            )

        await until(lambda: any(map(ready, self.serving())))

    async def stop(self) -> None:
        for stubs in self.stubs.values():
            await stubs.channel.close()
        for node_id in list(self.servers):
            await self.stop_node(node_id)
        assert self.fatal == []

    async def stop_node(self, node_id: str) -> None:
        await self.servers.pop(node_id).stop()

    def serving(self) -> Iterator[str]:
        return (name for name, server in self.servers.items() if server.group.leadership.serves)

    async def leader(self) -> str:
        """The node that serves, once all that run agree on it."""

        def agreed() -> bool:
            known = {server.group.leadership.leader_id for server in self.servers.values()}
            return len(known) == 1 and known == set(self.serving())

        await until(agreed)
        return next(self.serving())

    async def followers(self) -> list[str]:
        leader = await self.leader()
        return [node_id for node_id in self.servers if node_id != leader]


@contextlib.asynccontextmanager
async def running(config: Config) -> AsyncIterator[ServerCluster]:
    cluster = ServerCluster(config)
    try:
        await cluster.start()
        yield cluster
    finally:
        await cluster.stop()


@pytest.fixture
async def one(tmp_path: Path) -> AsyncIterator[Stubs]:
    """A cluster of one node."""
    async with running(config(tmp_path)) as cluster:
        yield cluster.stubs["n1"]


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[ServerCluster]:
    async with running(config(tmp_path, 3)) as cluster:
        await cluster.leader()
        yield cluster


_numbers = itertools.count(1)


def rid() -> str:
    """A request id that no other call has."""
    return f"test-{next(_numbers)}"


def job(name: str = "report", **fields: Any) -> job_pb2.Job:
    return job_pb2.Job(name=name, handler=fields.pop("handler", "shell"), **fields)


async def create(stubs: Stubs, name: str = "report", **fields: Any) -> job_pb2.Job:
    request = job_pb2.CreateJobRequest(job=job(name, **fields), request_id=rid())
    answer = await stubs.jobs.CreateJob(request, timeout=DEADLINE_S)
    created: job_pb2.Job = answer.job
    return created


@dataclass
class Refused:
    """What a refused call said."""

    code: grpc.StatusCode
    message: str
    reason: str = ""
    detail: dict[str, str] = field(default_factory=dict)
    fields: list[str] = field(default_factory=list)
    resource: str = ""
    retry_ms: int | None = None
    trailing: dict[str, Any] = field(default_factory=dict)


async def refusal(call: Awaitable[Any]) -> Refused:
    """The refusal of a call, decoded as a client would."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    error = caught.value
    trailing = dict(error.trailing_metadata() or ())
    refused = Refused(error.code(), error.details() or "", trailing=trailing)
    status: Any = rpc_status.from_call(error)  # type: ignore[arg-type]  # written for sync calls
    for packed in status.details if status is not None else ():
        if packed.Is(error_details_pb2.ErrorInfo.DESCRIPTOR):
            info = error_details_pb2.ErrorInfo()
            packed.Unpack(info)
            assert info.domain == "tocsin.v1"
            refused.reason, refused.detail = info.reason, dict(info.metadata)
        elif packed.Is(error_details_pb2.BadRequest.DESCRIPTOR):
            bad = error_details_pb2.BadRequest()
            packed.Unpack(bad)
            refused.fields = [violation.field for violation in bad.field_violations]
        elif packed.Is(error_details_pb2.ResourceInfo.DESCRIPTOR):
            resource = error_details_pb2.ResourceInfo()
            packed.Unpack(resource)
            refused.resource = resource.resource_name
        elif packed.Is(error_details_pb2.RetryInfo.DESCRIPTOR):
            retry = error_details_pb2.RetryInfo()
            packed.Unpack(retry)
            refused.retry_ms = retry.retry_delay.ToMilliseconds()
    return refused
