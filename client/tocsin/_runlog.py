"""What workers, readers and nodes share about run logs: sizes, attempt selection and excerpts."""

import hmac
import json

from tocsin.v1 import run_pb2
lazy from tocsin._transport.channel import Router

HEAD_BYTES = 32 * 1024 * 1024  # a longer log loses what lies between its head and its tail
TAIL_BYTES = 32 * 1024 * 1024
CHUNK_BYTES = 512 * 1024  # per request
BATCH_CHUNKS_MAX = 200  # of different logs in one request; together at most CHUNK_BYTES
RELAY_CHUNKS_MAX = 1024  # the same, between a cluster's own processes
DELAY_MAX_S = 10.0  # by which a leader can postpone uploads while many runs start
POLL_S = 0.25  # between reads that find nothing new
HANDOVER_MAX_S = 3600.0  # for a removed node to copy its logs to the members

APPEND_PATH = "/v1/logs/append"
APPEND_MANY_PATH = "/v1/logs/append-many"
READ_PATH = "/v1/logs/read"
IDENTITY_PATH = "/v1/logs/member/identity"
RELAY_PATH = "/v1/logs/member/relay"


def relay_token(node_key: bytes) -> str:
    """Identifies a node to its own web process, which reads the same private key."""
    return hmac.new(node_key, RELAY_PATH.encode(), "sha256").hexdigest()


def find_attempt(run: run_pb2.Run, number: int = 0, token: int = 0) -> run_pb2.Attempt | None:
    """The newest attempt with this number and fencing token, where 0 matches any."""
    for attempt in reversed(run.attempts):
        counts = token or attempt.outcome != run_pb2.ATTEMPT_OUTCOME_RELEASED
        if counts and number in (0, attempt.number) and token in (0, attempt.fencing_token):
            return attempt
    return None


def excerpt(run: run_pb2.Run, attempt: run_pb2.Attempt) -> tuple[bytes, bool]:
    """The output that the run's record holds, and whether that is the whole log."""
    if attempt.outcome == run_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
        try:
            result = json.loads(run.result)
            data, is_cut = result["output"].encode(), bool(result["output_truncated_bytes"])
        except ValueError, LookupError, TypeError, AttributeError, RecursionError:
            return b"", False
    elif attempt.details.HasField("process") or attempt.details.traceback:
        data = (attempt.details.output + attempt.details.traceback).encode()
        is_cut = attempt.details.output_truncated_bytes > 0
    else:
        return attempt.error.message.encode(), False
    return data, run.handler == "shell" and not is_cut and "\ufffd".encode() not in data


def web_access(pool: Router) -> dict[str, str]:
    """The `token` and `ca` arguments of a web call."""
    own = pool.credentials.current() if pool.credentials else None
    return {"token": own.token if own else "", "ca": own.ca if own else ""}
