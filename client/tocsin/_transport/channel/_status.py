"""Failures of calls and streams: gRPC status details, and messages over the size limit."""

from dataclasses import replace
from typing import Any, cast

import grpc
from google.protobuf.duration_pb2 import Duration
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from tocsin._transport.retry import Failure
from tocsin._transport.stubs import MESSAGE_BYTES_MAX
from tocsin.errors import InvalidArgument

_TOO_LARGE = "larger than max"  # in gRPC's error for an oversized request or response


class StreamBroken(Exception):
    """A stream has ended with `failure`."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.summary())
        self.failure = failure


def with_error_details(failure: Failure, error: grpc.aio.AioRpcError) -> Failure:
    """Adds the status details of a failed call, if it has any."""
    try:
        status = rpc_status.from_call(cast("Any", error))
    except ValueError:
        status = None
    if status is not None:
        return with_details(failure, status)
    if failure.code == "RESOURCE_EXHAUSTED" and _TOO_LARGE in failure.message:
        return _too_large(failure)
    return failure


def with_details(failure: Failure, status: Any) -> Failure:
    """Copies the `google.rpc` details of a status into a failure."""
    details = _details(status)
    info = details.get("ErrorInfo")
    if info is not None:
        # For a forwarded call, the leader hint in the metadata refers to the forwarding node.
        failure = replace(failure, reason=info.reason, metadata=dict(info.metadata))
    wait = details.get("RetryInfo")
    if wait is not None:
        failure = replace(failure, retry_after=_seconds(wait.retry_delay))
    bad = details.get("BadRequest")
    if bad is not None and bad.field_violations:
        violation = bad.field_violations[0]
        said = violation.description in failure.message
        hint = None if said else violation.description
        every = tuple((each.field, each.description) for each in bad.field_violations)
        failure = replace(failure, field_path=violation.field or None, hint=hint, violations=every)
    return failure


def _details(status: Any) -> dict[str, Any]:
    """The `google.rpc` details of a status by name."""
    found: dict[str, Any] = {}
    for detail in status.details:
        for kind in (
            error_details_pb2.ErrorInfo,
            error_details_pb2.RetryInfo,
            error_details_pb2.BadRequest,
        ):
            if detail.Is(kind.DESCRIPTOR):
                message = kind()
                detail.Unpack(message)
                found.setdefault(kind.DESCRIPTOR.name, message)
    return found


def _seconds(value: Duration) -> float:
    return value.seconds + value.nanos / 1e9


def refuse_too_large(request: Any) -> None:
    """Rejects an oversized request with a clearer error than gRPC's RESOURCE_EXHAUSTED."""
    size_bytes = request.ByteSize()
    if size_bytes > MESSAGE_BYTES_MAX:
        raise InvalidArgument(
            f"the request is {size_bytes} bytes; the limit is {MESSAGE_BYTES_MAX}",
            reason="PAYLOAD_TOO_LARGE",
            hint="store large data where the handler can fetch it, and pass its location",
        )


def _too_large(failure: Failure) -> Failure:
    """Rewords gRPC's message size error, which otherwise looks like an overloaded cluster.

    The failure gets no reason, because after an oversized response the write may have succeeded.
    """
    return replace(
        failure,
        code="INVALID_ARGUMENT",
        message=f"the message size limit is {MESSAGE_BYTES_MAX} bytes: {failure.message}",
        hint="request smaller pages or batches; a write may have taken effect, so check first",
    )
