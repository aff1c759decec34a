"""Finds out whether a silent node has been replaced as leader.

The node itself is asked first. If it responds it is only slow, and it will end its own calls when
the term ends. Otherwise the other endpoints are asked, on new connections, until one names a leader
of a later term.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import grpc

from tocsin._transport.directory import SHARD
from tocsin._transport.link import SUSPECT_AFTER, Link
from tocsin.v1 import cluster_pb2

# How a node names the leader in the metadata of its responses.
LEADER_ID = "tocsin-leader-id"
LEADER_ADDRESS = "tocsin-leader-address"
TERM = "tocsin-term"

HEAD_START = 0.1  # seconds for the silent node to respond before others are asked
ASK_TIMEOUT = 1.0  # seconds, including the time to connect
ASK_EVERY = 0.1  # seconds at first; grows so that many workers do not delay an election

Metadata = tuple[tuple[str, str], ...]


class Successor(NamedTuple):
    """A leader of a later term, and the open link to the node that named it."""

    leader_id: str
    address: str
    informant: Link


async def find_successor(
    silent: Link, endpoints: Sequence[str], open_link: Callable[[str], Link], metadata: Metadata
) -> Successor:
    """Searches until there is a successor or the search is cancelled."""
    while True:
        alive = asyncio.create_task(_status(silent, metadata, None))
        asking: list[asyncio.Task[Successor]] = []
        found: Successor | None = None
        try:
            await asyncio.wait([alive], timeout=HEAD_START)
            if not alive.done():
                asking = [
                    asyncio.create_task(_ask(node, silent, open_link, metadata))
                    for node in endpoints
                ]
                await asyncio.wait([alive, *asking], return_when=asyncio.FIRST_COMPLETED)
            if not alive.done():
                found = next(task.result() for task in asking if task.done())
                return found
        finally:
            alive.cancel()
            for task in asking:
                if not task.cancel() and not task.cancelled() and task.result() is not found:
                    await task.result().informant.stubs.channel.close()
        await asyncio.sleep(SUSPECT_AFTER)


async def _ask(
    node: str, silent: Link, open_link: Callable[[str], Link], metadata: Metadata
) -> Successor:
    link, pause = open_link(node), ASK_EVERY
    try:
        while True:
            status = await _status(link, metadata, ASK_TIMEOUT)
            if status is None:
                await link.stubs.channel.close()
                link = open_link(node)
            else:
                leader_id, address = status
                is_other = leader_id not in ("", silent.node) and address != silent.address
                if is_other and link.term > silent.term:
                    return Successor(leader_id, address, link)
            await asyncio.sleep(pause)
            pause = min(SUSPECT_AFTER, pause * 1.25)
    except BaseException:
        await link.stubs.channel.close()
        raise


async def _status(link: Link, metadata: Metadata, timeout: float | None) -> tuple[str, str] | None:
    """The leader's id and address, which may be empty; None on failure. Updates the link."""
    request = cluster_pb2.GetStatusRequest(own_shard_only=True)
    try:
        call = link.stubs.cluster.GetStatus(request, timeout=timeout, metadata=metadata)
        status = await call
    except grpc.aio.AioRpcError, grpc.aio.UsageError:
        return None
    link.term = status.term
    if status.leader_id and status.leader_id == status.node_id:
        link.led_at = time.monotonic()
    found = headers(await call.trailing_metadata())
    port = found.get(SHARD, "0")
    # A port that has passed on a pinned call names the leader of its own shard.
    is_own = dict(metadata).get(SHARD, port) == port
    return status.leader_id, found.get(LEADER_ADDRESS, "") if is_own else ""


def headers(metadata: Any) -> dict[str, str]:
    # Before grpcio 1.80, Metadata.keys() yields pairs, so dict(metadata) raises KeyError.
    return dict(iter(metadata or ()))
