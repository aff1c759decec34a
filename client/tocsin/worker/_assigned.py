"""What the leader gives a worker: runs, and what it says of all that are alike, read once."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import UTC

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
    "part_index": lambda item: item.part_index,
    "part_count": lambda item: item.part_count,
    "host": lambda item: item.host,
    "event": _convert.optional_event,
    "trigger_traceparent": lambda item: item.traceparent,
    "span_traceparent": lambda item: "",  # set when the span starts
    "tracestate": lambda item: item.tracestate,
}
# The optional columns of a group that replace them.
_COLUMNS = {
    "handler": "handlers",
    "queue": "queues",
    "max_attempts": "max_attempts",
    "due_time": "due_time_indexes",
    "part_index": "part_indexes",
}
_Group = worker_pb2.Assignments.Group
_NO_GROUP = _Group()


class Terms:
    """What is said of one run, or of many that are alike.

    Attributes:
        item: as it came; for many, without what each has for itself.
        duration: of the lease, in seconds.
        handlers, timeouts: one per run; attempt timeouts are in seconds.
        known: fields of a context that need not be looked up: those that each run needs, and what
            one of them has asked for, since the others will ask for the same.
    """

    __slots__ = (
        "_group",
        "attempt",
        "duration",
        "handlers",
        "has_params",
        "item",
        "known",
        "timeouts",
        "token",
    )

    def __init__(self, item: worker_pb2.Assignments.Item, group: _Group = _NO_GROUP) -> None:
        self.item = item
        self._group = group
        self.has_params = bool(item.params)
        count = len(group.runs) or 1
        self.attempt = item.lease.attempt
        self.token = item.lease.fencing_token
        self.handlers = group.handlers[:] or [item.handler] * count
        self.duration = _convert.seconds(item.lease_duration)
        distinct = [_convert.seconds(each) or math.inf for each in group.distinct_attempt_timeout]
        own = [distinct[at] for at in group.attempt_timeout_indexes[:]]
        self.timeouts = own or [_convert.seconds(item.attempt_timeout) or math.inf] * count
        self.known: dict[str, object] = {"attempt": self.attempt, "fencing_token": self.token}

    def field(self, name: str, index: int) -> object:
        """One of `FIELDS`, for the run at an index of the group."""
        if name in _COLUMNS and (column := getattr(self._group, _COLUMNS[name])):
            own = column[index]
            return self._group.distinct_due_time[own].ToDatetime(UTC) if name == "due_time" else own
        value = self.known[name] = FIELDS[name](self.item)
        return value

    def idempotency_key(self, run: str, index: int) -> str:
        uids = self._group.job_uids
        return f"{run}#{uids[index]}" if uids else self.item.idempotency_key


# A run's lease, terms and payload, and its index in its group.
Assigned = tuple[Lease, Terms, bytes, int]
