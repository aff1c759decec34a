"""Decides, as a request is sent, whether the `#!` lines of its shell jobs count.

The sender decides, not the cluster, so an older client keeps storing exactly the same job.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

from google.protobuf.message import DecodeError, Message

from tocsin import _scripts
from tocsin.errors import ApiError
from tocsin.v1 import job_pb2

TOO_OLD = (
    "its #! line is ignored and /bin/sh runs the command, because the cluster's upgrade to 0.6.0 "
    "is not complete; apply the job again when it is"
)


async def settle(request: Message, require_schema: Callable[[int], Awaitable[object]]) -> list[str]:
    """Marks the scripts in a request, or unmarks them for an older cluster. Returns warnings."""
    found = {
        place: members
        for place, (payload, etag) in _candidates(request).items()
        if (members := _scripts.read(payload)) and _scripts.is_script(members, is_edit=bool(etag))
    }
    if not found:
        return []
    is_supported = True
    try:
        await require_schema(_scripts.SCHEMA)
    except ApiError as error:
        if error.reason != "SCHEMA_TOO_OLD":
            raise
        is_supported = False
    for place, members in found.items():
        if is_supported != bool(members.pop("shebang", False)):
            mark = {"shebang": True} if is_supported else {}
            with contextlib.suppress(UnicodeError):  # The cluster warns of an invalid payload.
                _put(request, place, _scripts.encode(members | mark))
    is_own = 0 in found or not isinstance(request, job_pb2.UpdateJobRequest)  # not only `related`
    return [TOO_OLD] if is_own and not is_supported else []


def _candidates(request: Message) -> dict[int, tuple[bytes, int]]:
    """The payload and etag of each shell job that may have a `#!` line, by its place."""
    if isinstance(request, job_pb2.ApplyJobsRequest) and request.columns.names:
        columns, found = request.columns, {}
        for place, payload in enumerate(columns.payloads):
            if b"#!" in payload:
                with contextlib.suppress(DecodeError, IndexError):  # The leader reports these.
                    job = job_pb2.Job.FromString(columns.definitions[columns.places[place]])
                    if job.handler == _scripts.HANDLER:
                        found[place] = payload, job.etag
        return found
    return {
        place: (job.payload, job.etag)
        for place, job in enumerate(_jobs(request))
        if job.handler == _scripts.HANDLER and b"#!" in job.payload
    }


def _jobs(request: Message) -> list[job_pb2.Job]:
    if isinstance(request, job_pb2.CreateJobRequest):
        return [] if request.HasField("restored") else [request.job]
    if isinstance(request, job_pb2.UpdateJobRequest):
        return [request.job, *request.related]
    return list(request.jobs) if isinstance(request, job_pb2.ApplyJobsRequest) else []


def _put(request: Message, place: int, payload: bytes) -> None:
    if isinstance(request, job_pb2.ApplyJobsRequest) and request.columns.names:
        request.columns.payloads[place] = payload
    else:
        _jobs(request)[place].payload = payload
