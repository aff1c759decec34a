"""Merges feeds that are read oldest first from a cursor: the export and the access log.

Their order across shards begins with cluster time. A page ends before the earliest time that a
shard's log has reached, so that nothing can later appear behind the cursor.
"""

from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from tocsin_node.shards.routing import errors
from tocsin_node.shards.spanning.span import Reply, Span


async def read_settled(
    span: Span, request: Message, position: Any, newest_ms: Callable[[dict[int, Reply]], int]
) -> tuple[dict[int, Reply], int]:
    """Reads all shards, and again those whose logs have not passed the page.

    Args:
        newest_ms: the time up to which these replies could fill the page, or 0 if they are empty.

    Returns:
        The replies, and the latest time for which they are final. Later rows must be left out.
    """
    replies = await span.ask_all(request, position=position)
    until_ms = newest_ms(replies)
    behind = [shard for shard, reply in replies.items() if reply.time_ms <= until_ms]
    if behind:
        replies |= await span.ask(
            dict.fromkeys(behind, request), past_ms=until_ms, position=position
        )
    for shard in behind:
        if replies[shard].time_ms <= until_ms:
            raise errors.unavailable(shard, "its log has not reached the time of the others")
    return replies, min(reply.time_ms for reply in replies.values()) - 1
