"""The errors of routing that a caller can retry, and how older callers receive them."""

from tocsin_node.admission import RequestError
from tocsin_node.service.context import CallContext

MISDIRECTED = ("WRONG_SHARD", "NAMESPACE_MOVING")
_RETRYABLE = (*MISDIRECTED, "SHARD_UNAVAILABLE")


def for_caller(error: RequestError, context: CallContext) -> RequestError:
    """A client that does not know shards gets a reason that it knows to retry."""
    if error.reason not in _RETRYABLE or context.shard_aware or context.shard is not None:
        return error
    detail = {**error.detail, "cause": error.reason}
    return RequestError("LEADER_NOT_READY", error.message, detail=detail)


def unavailable(shard: int, problem: str) -> RequestError:
    message = f"shard {shard} is unavailable: {problem}"
    return RequestError("SHARD_UNAVAILABLE", message, detail={"shard": str(shard)})


def moved(namespace: str) -> RequestError:
    message = f"namespace {namespace} moved while the call was served; retry"
    return RequestError("NAMESPACE_MOVING", message, detail={"namespace": namespace})
