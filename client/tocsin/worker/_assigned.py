"""What the leader gives a worker: runs, and what it says of all that are alike, read once."""

from __future__ import annotations

from collections.abc import Callable

from tocsin import _convert
from tocsin.v1 import worker_pb2
from tocsin.worker._lease import Lease

# The fields of a context that are the same for runs that are alike, and how each is read.
FIELDS: dict[str, Callable[[worker_pb2.Assignments.Item], object]] = {
    "max_attempts": lambda item: item.max_attempts,
    "nominal_time": lambda item: _convert.optional_time(item, "nominal_time"),
    "due_time": lambda item: _convert.optional_time(item, "due_time"),
    "covers_from": lambda item: _convert.optional_time(item, "covers_from_time"),
    "covers_to": lambda item: _convert.optional_time(item, "covers_to_time"),
    "covers_count": lambda item: item.covers_count,
    "queue": lambda item: item.queue,
    "handler": lambda item: item.handler,
    "checkpoint": lambda item: item.checkpoint,
    "upstream_run": lambda item: item.upstream_run,
    "event": _convert.optional_event,
}


class Terms:
    """What is said of one run, or of many that are alike.

    Attributes:
        item: as it came; for many, without what each has for itself.
        duration, timeout: of the lease and of the attempt, in seconds.
        known: fields of a context that need not be looked up: those that each run needs, and what
            one of them has asked for, since the others will ask for the same.
    """

    __slots__ = ("attempt", "duration", "handler", "item", "known", "timeout", "token")

    def __init__(self, item: worker_pb2.Assignments.Item) -> None:
        self.item = item
        self.attempt = item.lease.attempt
        self.token = item.lease.fencing_token
        self.handler = item.handler
        self.duration = _convert.seconds(item.lease_duration)
        self.timeout = _convert.seconds(item.attempt_timeout) or float("inf")
        self.known: dict[str, object] = {"attempt": self.attempt, "fencing_token": self.token}

    def field(self, name: str) -> object:
        """One of `FIELDS`."""
        value = self.known[name] = FIELDS[name](self.item)
        return value


# A run with its lease: terms, payload, and uid of its job; 0: the item has the idempotency key.
Assigned = tuple[Lease, Terms, bytes, int]
