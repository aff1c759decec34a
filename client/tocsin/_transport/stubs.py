"""The gRPC channel to one node, with its options and service stubs."""

import asyncio
import traceback
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import grpc

from tocsin._transport.credentials import SERVER_NAME
from tocsin._transport.forks import Forks
from tocsin.v1 import (
    access_pb2_grpc,
    calendar_pb2_grpc,
    cluster_pb2_grpc,
    fence_pb2_grpc,
    job_pb2_grpc,
    overview_pb2_grpc,
    queue_pb2_grpc,
    run_pb2_grpc,
    shard_pb2_grpc,
    usage_pb2_grpc,
    worker_pb2_grpc,
)

MESSAGE_BYTES_MAX = 4 * 1024 * 1024
# For workers, which are many and notice silence themselves. Longer than any pause in a session.
RARE_PING_MS = 120_000
PROXY_PING_MS = 29_000  # replaces it through a proxy, whose idle timeout would end a standby

# By default gRPC sizes its flow control window with a ping after data arrives, which adds over half
# to the cost of a session's sparse frames. Before 1.74, a fixed window falls back to 64 KiB.
FIXED_WINDOW: Sequence[tuple[str, int]] = (
    (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", MESSAGE_BYTES_MAX))
    if [int(part) for part in grpc.__version__.split(".")[:2]] >= [1, 74]
    else ()
)
CHANNEL_OPTIONS: Sequence[tuple[str, int]] = (
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    # Keepalive alone notices a frozen node after a minute; this applies to any ping in flight.
    ("grpc.http2.ping_timeout_ms", 3_000),
    ("grpc.keepalive_permit_without_calls", 1),
    # gRPC also uses the minimum back-off as its connect timeout, so it must not be lower.
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.min_reconnect_backoff_ms", 2_000),
    ("grpc.max_reconnect_backoff_ms", 2_000),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # Nodes are peers on one network; a web proxy in the environment is not meant for them.
    ("grpc.enable_http_proxy", 0),
    # By default, a name that has moved to another address is not looked up again for 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # Otherwise channels to a load balancer share one connection, and so reach the same node.
    ("grpc.use_local_subchannel_pool", 1),
)


class Stubs:
    """The services of one node, on one channel. Each stub is slow to build, and few are used."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        Forks.channels.add(channel)

    @cached_property
    def jobs(self) -> job_pb2_grpc.JobServiceAsyncStub:
        return job_pb2_grpc.JobServiceStub(self.channel)

    @cached_property
    def runs(self) -> run_pb2_grpc.RunServiceAsyncStub:
        return run_pb2_grpc.RunServiceStub(self.channel)

    @cached_property
    def shards(self) -> shard_pb2_grpc.ShardServiceAsyncStub:
        return shard_pb2_grpc.ShardServiceStub(self.channel)

    @cached_property
    def workers(self) -> worker_pb2_grpc.WorkerServiceAsyncStub:
        return worker_pb2_grpc.WorkerServiceStub(self.channel)

    @cached_property
    def calendars(self) -> calendar_pb2_grpc.CalendarServiceAsyncStub:
        return calendar_pb2_grpc.CalendarServiceStub(self.channel)

    @cached_property
    def access(self) -> access_pb2_grpc.AccessServiceAsyncStub:
        return access_pb2_grpc.AccessServiceStub(self.channel)

    @cached_property
    def fences(self) -> fence_pb2_grpc.FenceServiceAsyncStub:
        return fence_pb2_grpc.FenceServiceStub(self.channel)

    @cached_property
    def queues(self) -> queue_pb2_grpc.QueueServiceAsyncStub:
        return queue_pb2_grpc.QueueServiceStub(self.channel)

    @cached_property
    def usage(self) -> usage_pb2_grpc.UsageServiceAsyncStub:
        return usage_pb2_grpc.UsageServiceStub(self.channel)

    @cached_property
    def overview(self) -> overview_pb2_grpc.OverviewServiceAsyncStub:
        return overview_pb2_grpc.OverviewServiceStub(self.channel)

    @cached_property
    def cluster(self) -> cluster_pb2_grpc.ClusterServiceAsyncStub:
        return cluster_pb2_grpc.ClusterServiceStub(self.channel)


def open_channel(
    address: str, ca: bytes | None = None, server_name: str = "", *, ping_ms: int | None = None
) -> grpc.aio.Channel:
    """A channel to a node: TLS verified against the PEM bundle `ca`, or plaintext without one."""
    target = f"dns:///{address}"  # A bare host named "unix" or "dns" would be read as a scheme.
    options: dict[str, int | str] = dict(CHANNEL_OPTIONS)
    if ping_ms is not None:
        options.update(FIXED_WINDOW)
        options["grpc.keepalive_time_ms"] = ping_ms
        options["grpc.http2.max_pings_without_data"] = 0  # no limit
        # A closed channel's socket stays open until its calls are collected. Let a proxy end it.
        options["grpc.keepalive_permit_without_calls"] = int(ping_ms != PROXY_PING_MS)
    if ca is None:
        return grpc.aio.insecure_channel(target, options=list(options.items()))
    options["grpc.default_authority"] = server_name or SERVER_NAME
    credentials = grpc.ssl_channel_credentials(ca)
    return grpc.aio.secure_channel(target, credentials, options=list(options.items()))


def quiet_poller(loop: asyncio.AbstractEventLoop) -> None:
    """Keeps gRPC's harmless wake-up races out of the log of a loop that this library owns.

    When several loops in one process use gRPC, one may be woken for an event that another has
    already read, and gRPC lets the BlockingIOError escape. A loop may also read an event for a loop
    that has closed, as after `Client.close`, and fail to pass it on.
    """

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, BlockingIOError) or _is_event_for_closed_loop(error):
            return
        loop.default_exception_handler(context)

    loop.set_exception_handler(handle)


def _is_event_for_closed_loop(error: BaseException | None) -> bool:
    if not isinstance(error, RuntimeError) or str(error) != "Event loop is closed":
        return False
    frames = traceback.walk_tb(error.__traceback__)
    return any("PollerCompletionQueue" in frame.f_code.co_name for frame, _ in frames)
