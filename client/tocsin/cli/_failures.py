"""Maps each exception of the client library to a message, a hint and an exit code."""

import os
from collections.abc import Sequence
from typing import TypeVar

from tocsin import errors
from tocsin._loading import LoadError
from tocsin._transport.cluster_file import ClusterFileError

Value = TypeVar("Value")

# First match wins, so subclasses come before their parents.
_EXIT_CODES: tuple[tuple[type[Exception], int], ...] = (
    (errors.ConfigError, 2),
    (LoadError, 2),
    (errors.InvalidArgument, 2),
    (errors.NotFound, 3),
    (errors.AlreadyExists, 4),
    (errors.Conflict, 4),
    (errors.FailedPrecondition, 4),
    (errors.RevisionCompacted, 4),
    (errors.Unavailable, 5),
    (errors.DeadlineExceeded, 5),
    (errors.OutcomeUnknown, 5),
    (errors.Overloaded, 5),
    (errors.NotAllowed, 6),
)

_HINTS: tuple[tuple[type[Exception], str], ...] = (
    (ClusterFileError, ""),  # its message includes the fix
    (errors.ConfigError, "pass -c cluster.yaml, -e HOST:PORT,... or --credentials FILE"),
    (errors.AlreadyExists, "--update changes an existing job"),
    (errors.Conflict, "it was changed concurrently: check its current state, then retry"),
    (errors.NoLeader, "a majority of the nodes must be running: check tocsin cluster status"),
    (
        errors.Unavailable,
        "is the cluster up? start it with tocsin up or tocsin dev, or pass -c or -e",
    ),
    (errors.OutcomeUnknown, "it may have taken effect: check before you retry"),
    (errors.DeadlineExceeded, "it may have taken effect: check before you retry"),
    (errors.Overloaded, "nothing was written: retry later"),
)

# Command-line hints, by the error reason that the node returned.
_HINTS_BY_REASON = {
    "ISSUER_UNAVAILABLE": "retry later, or ask an admin: tocsin doctor checks each provider",
    "JOB_HAS_ACTIVE_RUNS": "--cancel-running cancels them and deletes the job",
    "PERMISSION_DENIED": "tocsin whoami shows your roles and namespaces",
    "WORKER_NOT_FOUND": "tocsin worker list shows the connected workers",
    "WORKER_SILENT": "tocsin worker list shows its last heartbeat",
}
_FULL_LIMIT_HINT = (
    "nothing was written: tocsin namespace usage shows the quotas and limits; "
    "reduce the usage, or ask an admin to raise them"
)


def explained(error: Exception) -> tuple[str, str, int]:
    """The message, the hint (perhaps empty) and the exit code for a failure."""
    if isinstance(error, errors.ApiError):
        message = error.message or error.reason or type(error).__name__
        if error.field and error.field not in message:
            message = f"{error.field}: {message}"
        if error.reason == "JOB_EXISTS" and "job" in error.metadata:
            message = (
                f"job {error.metadata['job']} exists"  # without the node's advice for programs
            )
        hint = _HINTS_BY_REASON.get(error.reason) or error.hint or _first(_HINTS, error, "")
        if error.hint and ("similar" in error.metadata or error.reason == "ISSUER_UNAVAILABLE"):
            hint = error.hint
        if error.reason == "QUOTA_EXCEEDED" and "limit" in error.metadata:
            hint = error.hint or _FULL_LIMIT_HINT
        return _one_line(message), _one_line(hint), _first(_EXIT_CODES, error, 1)
    if isinstance(error, errors.TocsinError):
        return _one_line(str(error)), _first(_HINTS, error, ""), _first(_EXIT_CODES, error, 1)
    if isinstance(error, OSError) and error.strerror:
        named = f"{error.filename}: " if error.filename else ""
        return f"{named}{error.strerror}", "", 1
    # Any other exception is a bug. Keep the message short, and say how to get the traceback.
    hint = (
        ""
        if os.environ.get("TOCSIN_DEBUG")
        else "set TOCSIN_DEBUG=1 for a traceback, and please report this bug"
    )
    return _one_line(f"unexpected {type(error).__name__}: {error}"), hint, 1


def _first(
    table: Sequence[tuple[type[Exception], Value]], error: Exception, default: Value
) -> Value:
    return next((value for kind, value in table if isinstance(error, kind)), default)


def _one_line(text: str) -> str:
    return " ".join(text.split())
