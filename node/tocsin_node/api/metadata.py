"""The gRPC metadata keys, and their conversion to and from a `CallContext`."""

import functools
import re
from typing import Any

from tocsin._call_time import TIMEOUT_KEY, timeout_metadata
from tocsin._team import LEASE_KEY, TEAM_AWARE
from tocsin_node.service.context import CallContext, LeaseClaim

AUTHORIZATION_KEY = "authorization"
FORWARDED_KEY = "tocsin-forwarded"  # id of the node that forwarded
CLUSTER_ID_KEY = "tocsin-cluster-id"  # the cluster that the caller expects, if any
REQUEST_TIME_KEY = "tocsin-request-time"  # when the caller first sent a request, UTC milliseconds
LEADER_ID_KEY = "tocsin-leader-id"
LEADER_ADDRESS_KEY = "tocsin-leader-address"
TERM_KEY = "tocsin-term"
RELAY_KEY = "tocsin-relay"  # asks a follower to relay a stream instead of redirecting it
SHARD_KEY = "tocsin-shard"  # pins a call to one shard; in a response, the shard of the port
PART_KEY = "tocsin-part"  # between nodes: the request is one shard's part of a batch
SHARD_AWARE_KEY = "tocsin-shard-aware"  # the caller knows the error reasons of shards
OWNER_KEY = "tocsin-owner"  # in a response, the shard that owns the request's namespace
ALLOW_PARTIAL_KEY = "tocsin-allow-partial"
MISSING_SHARDS_KEY = "tocsin-missing-shards"  # in a partial response: ids, separated by commas
DETAILS_KEY = "grpc-status-details-bin"

Metadata = tuple[tuple[str, str | bytes], ...]

INVALID_SHARD = -1

_SHARD = re.compile(r"[0-9]{1,9}")
_REQUEST_TIME = re.compile(r"[0-9]{1,15}")
_TIMEOUT = re.compile(r"[0-9]{1,9}")
_LEASE = re.compile(r"([0-9]{1,19}) ([!-~]{1,512})")


def call_context(call: Any, *, streaming: bool) -> CallContext:
    """Builds the context from a gRPC servicer context.

    A request time, timeout or lease is ignored if malformed, and on streams, which carry many
    requests.
    """
    context = CallContext(
        call.time_remaining, call.write, peer=lambda: call.peer().rpartition(":")[0]
    )
    for key, value in call.invocation_metadata() or ():
        if key == CLUSTER_ID_KEY:
            context.cluster_id = value
        elif key == AUTHORIZATION_KEY:
            context.authorization = value
        elif key == FORWARDED_KEY:
            context.forwarded = True
        elif key == RELAY_KEY:
            context.relay = value == "1"
        elif key == SHARD_KEY:
            context.shard = int(value) if _SHARD.fullmatch(value) else INVALID_SHARD
        elif key == PART_KEY:
            context.is_part = value == "1"
        elif key == ALLOW_PARTIAL_KEY:
            context.allow_partial = value == "1"
        elif key == SHARD_AWARE_KEY:
            context.shard_aware = value == "1"
        elif key == TEAM_AWARE:
            context.team_aware = value == "1"
        elif key == REQUEST_TIME_KEY and not streaming and _REQUEST_TIME.fullmatch(value):
            context.request_time_ms = int(value)
        elif key == LEASE_KEY and not streaming and (claim := _LEASE.fullmatch(value)):
            context.lease = LeaseClaim(claim[2], int(claim[1]))
        elif key == TIMEOUT_KEY and not streaming and _TIMEOUT.fullmatch(value):
            context.elapsed_s = functools.partial(_elapsed_s, call, int(value) / 1_000)
    return context


def _elapsed_s(call: Any, timeout_s: float) -> float:
    remaining_s: float | None = call.time_remaining()
    return 0.0 if remaining_s is None else max(0.0, timeout_s - remaining_s)


def onward_timeout(context: CallContext, timeout_s: float) -> Metadata:
    """Lets the next node continue `elapsed_s`, if the call to it starts now with this timeout."""
    if context.elapsed_s is None:
        return ()
    return (timeout_metadata(context.elapsed_s() + timeout_s),)


def forwarded_metadata(context: CallContext, node_id: str) -> Metadata:
    """The metadata with which a node forwards a call to the leader."""
    return ((FORWARDED_KEY, node_id), *caller_metadata(context, context.shard))


def caller_metadata(context: CallContext, shard: int | None) -> Metadata:
    """What a node passes on about the caller, with the shard that the call is pinned to."""
    metadata: Metadata = () if shard is None else ((SHARD_KEY, str(shard)),)
    if context.authorization:
        metadata += ((AUTHORIZATION_KEY, context.authorization),)
    if context.is_part:
        metadata += ((PART_KEY, "1"),)
    if context.request_time_ms:
        metadata += ((REQUEST_TIME_KEY, str(context.request_time_ms)),)
    if context.lease:
        metadata += ((LEASE_KEY, f"{context.lease.token} {context.lease.run}"),)
    return metadata
