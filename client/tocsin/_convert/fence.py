"""Converts between the messages of fence.proto and the public types."""

from __future__ import annotations

from tocsin._convert.common import optional_time
from tocsin.types import Fence
from tocsin.v1 import fence_pb2


def from_fence(message: fence_pb2.Fence) -> Fence:
    return Fence(
        resource=message.resource,
        highest_token=message.highest_token,
        run=message.run,
        update_time=optional_time(message, "update_time"),
        end_time=optional_time(message, "end_time"),
    )
