"""Shortens the answer to a write so that it fits in one message.

gRPC would send an error in place of a larger answer, although the write has taken effect.
"""

from collections.abc import MutableSequence
from typing import Any

from google.protobuf.message import Message

from tocsin_node.api.forwarder import serialize
from tocsin_node.service.context import MESSAGE_BYTES_MAX

ERROR_BYTES_MAX = 1_000
_LARGE_IN_RUN = ("params", "only", "attempts", "result", "children", "event")


def serialize_fitted(response: Message | bytes) -> bytes:
    """Serializes a response. Every item of a batch keeps its result, shortened if needed."""
    data = serialize(response)
    if len(data) <= MESSAGE_BYTES_MAX or isinstance(response, bytes):
        return data
    for result in getattr(response, "results", ()):
        _shorten(result)
    for field, value in response.ListFields():
        if field.name != "results" and isinstance(value, MutableSequence):
            _cut(response, value)
    return serialize(response)


def _shorten(result: Any) -> None:
    if hasattr(result, "run") and result.HasField("run"):
        for name in _LARGE_IN_RUN:
            result.run.ClearField(name)
        result.run.shortened = True
    if (status := result.status).ByteSize() > ERROR_BYTES_MAX:
        status.message = status.message.encode()[:ERROR_BYTES_MAX].decode(errors="ignore")
        del status.details[1:]  # The first has the reason.


def _cut(response: Message, items: MutableSequence[Any]) -> None:
    """Drops the end of a list that only describes the write."""
    count = len(items)
    while len(items) > 1 and response.ByteSize() > MESSAGE_BYTES_MAX - ERROR_BYTES_MAX:
        del items[len(items) // 2 :]
    if len(items) < count and isinstance(items[0], str):
        items.append(f"and {count - len(items)} more")
