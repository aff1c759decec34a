"""Converts stalls from their messages."""

from __future__ import annotations

from tocsin._convert.common import optional_time
from tocsin.diagnostics import Stall, StallGroup
from tocsin.v1 import job_pb2


def from_stall(message: job_pb2.Stall) -> Stall:
    return Stall(
        kind=message.kind,
        subject=message.subject,
        message=message.message,
        fix=message.fix,
        run_count=message.run_count,
        runs=tuple(message.runs),
        since_time=optional_time(message, "since_time"),
    )


def from_group(message: job_pb2.ListStallsResponse.Group) -> StallGroup:
    return StallGroup(
        stall=from_stall(message.stall), job_count=message.job_count, jobs=tuple(message.jobs)
    )
