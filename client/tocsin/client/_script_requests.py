"""Decides, as a request is sent, which shell or interpreter runs each of its commands.

The sender decides, not the cluster, which stores a job's payload exactly as it arrives. A trigger's
sender does not know the job, so it asks the leader to do this, with `default_shell`.
"""

import contextlib

from google.protobuf.message import DecodeError, Message

from tocsin import _scripts
from tocsin.v1 import job_pb2


def settle(request: Message) -> None:
    """Adds `shebang` or `shell` to the payloads of the commands in a request."""
    for place, (payload, etag) in _candidates(request).items():
        settled = _scripts.settled(payload, is_edit=bool(etag))
        if settled != payload:
            _put(request, place, settled)


def may_be_command(payload: bytes) -> bool:
    return b'"command"' in payload


def _candidates(request: Message) -> dict[int, tuple[bytes, int]]:
    """The payload and etag of each shell job, by its place."""
    if isinstance(request, job_pb2.ApplyJobsRequest) and request.columns.names:
        columns, found = request.columns, {}
        for place, payload in enumerate(columns.payloads):
            if may_be_command(payload):
                with contextlib.suppress(DecodeError, IndexError):  # The leader reports these.
                    job = job_pb2.Job.FromString(columns.definitions[columns.places[place]])
                    if job.handler == _scripts.HANDLER:
                        found[place] = payload, job.etag
        return found
    return {
        place: (job.payload, job.etag)
        for place, job in enumerate(_jobs(request))
        if job.handler == _scripts.HANDLER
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
