"""What a service knows about the call it is handling, independent of the transport."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from google.protobuf.message import Message

MESSAGE_BYTES_MAX = 4 * 1024 * 1024
CALL_TIMEOUT_S = 10.0  # for calls without a deadline
RESPONSE_MARGIN_S = 0.1


@dataclass(slots=True)
class CallContext:
    """One call or stream. The transport creates it; routing and the handler read it.

    Attributes:
        time_remaining: returns the seconds until the caller's deadline, or None if it has none.
        write: sends one response on a bidirectional stream.
        request_time_ms: when the caller first sent the request, by its own clock; 0 if unknown.
        cluster_id: the cluster the caller expects to reach, if it named one.
        forwarded: the call must not be forwarded again. Any caller can set this.
    """

    time_remaining: Callable[[], float | None]
    write: Callable[[Message], Awaitable[None]]
    request_time_ms: int = 0
    cluster_id: str | None = None
    forwarded: bool = False

    def timeout_s(self) -> float:
        """The time left, less a margin so that an error reaches the caller before its deadline."""
        remaining = self.time_remaining()
        left = CALL_TIMEOUT_S if remaining is None else max(float(remaining), 0.001)
        return left - min(RESPONSE_MARGIN_S, left / 10)
