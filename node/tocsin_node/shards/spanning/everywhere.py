"""Writes that every shard applies: sweeps by filter, DrainWorker and RemoveHost."""

import asyncio
import contextlib
from typing import Any

from google.protobuf.message import Message

from tocsin.v1 import worker_pb2
from tocsin_node.admission import RequestError
from tocsin_node.core.rules.fan_out import hosts
from tocsin_node.core.sharding import HOME
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import Method
from tocsin_node.shards.node import ShardNode
from tocsin_node.shards.procedures import Procedure
from tocsin_node.shards.spanning import parts, totals
from tocsin_node.shards.spanning.batches import interrupted
from tocsin_node.shards.spanning.span import Span, Spans

# As the position of a sweep's part: only check its request id, and report when it was accepted. Any
# other position is the earliest such time.
CHECK_ID = "check id"

HAS_HOST = Procedure("spanning.has_host", tuple[str, str], bool)  # takes a name and a queue


async def sweep(spans: Spans, method: Method, request: Any, context: CallContext) -> Message:
    """Sweeps all shards. Changes nothing if one is unavailable or the request id is reused."""
    is_begun = False

    async def merge(span: Span, request: Any) -> Message:
        nonlocal is_begun
        await span.each(span.shards, span.probe)
        checked = {} if request.validate_only else await span.ask_all(request, position=CHECK_ID)
        # A shard that was added since the first try would otherwise treat a repeat as new.
        accepted_ms = min(filter(None, (reply.notes for reply in checked.values())), default=0)
        is_begun = True
        replies = await span.ask_all(request, position=accepted_ms)
        return totals.swept([reply.response for reply in replies.values()])

    try:
        return await spans.run(method, request, context, merge, partial=False)
    except RequestError as error:
        raise (interrupted(error, request) if is_begun else error) from None


async def drain_worker(
    node: ShardNode, method: Method, request: worker_pb2.DrainWorkerRequest, context: CallContext
) -> Message:
    """Drains a worker. A process that confirms to one shard drains on all of them."""
    shards = parts.active_shards(node.replica.state)
    answers = await _ask_each(node, shards, method, request, context)
    failures = [each for each in answers if isinstance(each, RequestError)]
    responses = [
        worker_pb2.DrainWorkerResponse.FromString(a) for a in answers if isinstance(a, bytes)
    ]
    # Every process connects to home, so the other shards cannot know of further ones.
    is_complete = isinstance(answers[HOME], bytes) or bool(responses and request.instance_id)
    for error in () if is_complete else failures:
        if error.reason != "WORKER_NOT_FOUND":
            raise error
    if not responses:
        raise failures[0]
    rows = (row for response in responses for row in response.workers)
    processes = totals.grouped(rows, lambda row: row.instance_id)
    return worker_pb2.DrainWorkerResponse(workers=map(totals.worker, processes))


async def remove_host(
    node: ShardNode, method: Method, request: worker_pb2.RemoveHostRequest, context: CallContext
) -> Message:
    """Removes a host from each shard's roster. Home goes first: it knows every connected host."""
    span = Span(node, method, context, None)
    await span.each(span.shards, span.probe)
    answers = await _ask_each(node, [HOME], method, request, context)
    with contextlib.suppress(RequestError):  # Home may have lost its leader.
        if isinstance(answers[0], bytes) and await node.peers.call(
            HOME, HAS_HOST, (request.name, request.queue)
        ):
            return worker_pb2.RemoveHostResponse()  # a repeat, and the host has joined again since
    if isinstance(answers[0], bytes) or answers[0].reason == "HOST_NOT_FOUND":
        answers += await _ask_each(node, span.shards[1:], method, request, context)
    failures = [each for each in answers if isinstance(each, RequestError)]
    is_removed = len(failures) < len(answers)
    for error in failures:
        if error.reason != "HOST_NOT_FOUND":
            raise interrupted(error, request) if is_removed else error
    if not is_removed:
        raise failures[0]
    return worker_pb2.RemoveHostResponse()


async def has_host(node: ShardNode, named: tuple[str, str]) -> bool:
    return bool(hosts.named(node.replica.state, *named))


async def _ask_each(
    node: ShardNode, shards: list[int], method: Method, request: Message, context: CallContext
) -> list[bytes | RequestError]:
    async def ask(shard: int) -> bytes | RequestError:
        try:
            return await node.routing.ask(shard, method, request, context)
        except RequestError as error:
            return error

    return await asyncio.gather(*map(ask, shards))
