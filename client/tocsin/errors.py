"""The exceptions of the client and worker libraries.

Exception
└── TocsinError
    ├── ConfigError              the endpoints or credentials are unusable
    ├── NotAHandler              no worker has registered the function
    ├── ResultUnavailable        a run succeeded, but its result is not stored
    ├── RunFailed                an awaited run did not succeed
    ├── SyncError                an application's jobs were refused
    │   └── BatchError           some items of a batch were refused
    ├── WaitTimeout              an awaited run has not ended in time
    ├── ApiError                 a call was rejected or got no response
    │   ├── InvalidArgument      fix the request
    │   ├── NotFound             check the name
    │   ├── AlreadyExists        apply it instead of creating it
    │   ├── FailedPrecondition   the current state does not allow the call
    │   │   └── Fenced           the lease has ended: stop
    │   ├── Conflict             read again, then retry
    │   ├── RevisionCompacted    restart the watch
    │   ├── NotAllowed           check the token and its roles
    │   ├── Unimplemented        upgrade the nodes
    │   ├── Overloaded           retry later
    │   ├── OutcomeUnknown       retry with the same request ID
    │   ├── DeadlineExceeded     retry with the same request ID
    │   └── Unavailable          no node is reachable
    │       └── NoLeader         retry when a majority of the nodes is up
    ├── Snooze                   raise it in a handler to wait without using an attempt
    └── AttemptFailed            raise it in a handler to fail the attempt
        ├── Permanent            fail the run without a retry
        └── RetryLater           retry after a given delay
BaseException
└── ControlFlow                  the attempt must stop
    ├── Cancelled                the run was cancelled
    ├── LeaseLost                another attempt may be running
    ├── TimedOut                 the attempt timeout has passed
    └── Draining                 the worker is shutting down
"""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

from tocsin._base_errors import ResultUnavailable, TocsinError
lazy from tocsin._input import durations
lazy from tocsin.types import ItemResult, Run

__all__ = [
    "AlreadyExists",
    "ApiError",
    "AttemptFailed",
    "BatchError",
    "Cancelled",
    "ConfigError",
    "Conflict",
    "ControlFlow",
    "DeadlineExceeded",
    "Draining",
    "FailedPrecondition",
    "Fenced",
    "InvalidArgument",
    "LeaseLost",
    "NoLeader",
    "NotAHandler",
    "NotAllowed",
    "NotFound",
    "OutcomeUnknown",
    "Overloaded",
    "Permanent",
    "ResultUnavailable",
    "RetryLater",
    "RevisionCompacted",
    "RunFailed",
    "Snooze",
    "SyncError",
    "TimedOut",
    "TocsinError",
    "Unavailable",
    "WaitTimeout",
    "error_class",
]

_REFUSALS_SHOWN = 10  # in the message of a BatchError
SNOOZE_MIN_S = 1
SNOOZE_MAX_S = 31 * 86_400


class ConfigError(TocsinError):
    """The endpoints, cluster file or credentials are unusable. No request was sent."""


class NotAHandler(TocsinError):
    """No worker has registered the function, or its handler name or queue is ambiguous."""


class SyncError(TocsinError):
    """`Worker.sync` could not store every job.

    Attributes:
        refusals: One message for each problem.
        partial: Some changes may have been made before a job was refused. Repeat the sync.
    """

    def __init__(self, refusals: Sequence[str], *, partial: bool = False) -> None:
        super().__init__(refusals)
        self.refusals = tuple(refusals)
        self.partial = partial

    @property
    def outcome(self) -> str:
        """A sentence that states whether anything was changed."""
        return "the sync is incomplete; repeat it" if self.partial else "nothing was changed"

    def __str__(self) -> str:
        return "\n".join([*self.refusals, self.outcome])


class BatchError(SyncError):
    """The cluster refused some items of a batch call, such as `Client.trigger_many`.

    The other items have taken effect, so repeating the whole batch would repeat them.

    Attributes:
        refused: An `ItemResult` for each refused item, in order.
        results: What the call returns with `check=False`, which includes the accepted items.
        request_id: For `trigger_many`, the ID with which a repeated call creates no second runs.
    """

    def __init__(
        self,
        refused: Sequence[ItemResult],
        results: Any,
        accepted_count: int,
        item_count: int,
        request_id: str = "",
    ) -> None:
        refusals = [f"{each.name}: {each.message}" for each in refused]
        super().__init__(refusals, partial=accepted_count > 0)
        self.refused = list(refused)
        self.results = results
        self.request_id = request_id
        self._accepted_count = accepted_count
        self._item_count = item_count

    @property
    def outcome(self) -> str:
        """A sentence that states how many items were accepted."""
        if not self.partial:
            return "no item was accepted"
        advice = "send only the refused ones"
        if self.request_id:
            advice += f", or repeat it with request_id={self.request_id!r}"
        return (
            f"{self._accepted_count} of {self._item_count} items were accepted, and repeating the "
            f"whole batch would repeat them; {advice}"
        )

    def __str__(self) -> str:
        lines = list(self.refusals[:_REFUSALS_SHOWN])
        if len(self.refusals) > _REFUSALS_SHOWN:
            lines.append(f"and {len(self.refusals) - _REFUSALS_SHOWN} more")
        return "\n".join([*lines, self.outcome])


class RunFailed(TocsinError):
    """A run that was awaited with `check=True` ended as FAILED or CANCELLED.

    Attributes:
        runs: The runs that did not succeed, in their final state.
    """

    def __init__(self, message: str, *, runs: Sequence[Run]) -> None:
        super().__init__(message)
        self.runs = list(runs)

    @property
    def run(self) -> Run:
        """The first run that did not succeed."""
        return self.runs[0]


class WaitTimeout(TocsinError, TimeoutError):
    """Awaited runs have not ended in time. They continue, so wait again or cancel them.

    Attributes:
        runs: All the awaited runs, in order, as they were last seen. With `downstream`, only the
            runs of the chains that were seen unfinished.
    """

    def __init__(self, message: str, *, runs: Sequence[Run]) -> None:
        super().__init__(message)
        self.runs = list(runs)


class ApiError(TocsinError):
    """A call was rejected or got no response.

    Attributes:
        reason: A stable code such as `JOB_NOT_FOUND`. Empty if the node gave none.
        message: A description of the error. Its wording can change between releases.
        metadata: Details that depend on the reason, such as `current_etag`.
        field: The path of the invalid field, such as `job.schedules[0].cron`, or None.
        violations: The path and the problem of each invalid field, up to 16.
        hint: A suggested remedy, or None.
        request_id: The ID with which the write can safely be repeated, or None.
        may_have_taken_effect: A try of this write had an unknown outcome, so the write may have
            succeeded despite this error.

    Example:
        >>> try:
        ...     client.trigger("typo")
        ... except ApiError as error:
        ...     print(type(error).__name__, error.reason, error.may_have_taken_effect)
        NotFound JOB_NOT_FOUND False
    """

    may_have_taken_effect = False

    def __init__(
        self,
        message: str,
        *,
        reason: str = "",
        metadata: Mapping[str, str] | None = None,
        field: str | None = None,
        hint: str | None = None,
        request_id: str | None = None,
        violations: Sequence[tuple[str, str]] = (),
    ) -> None:
        super().__init__(message)
        self.message = message
        self.reason = reason
        self.metadata: Mapping[str, str] = dict(metadata or {})
        self.field = field
        self.violations = tuple(violations)
        self.hint = hint
        self.request_id = request_id

    def __str__(self) -> str:
        where = f"{self.field}: " if self.field and self.field not in self.message else ""
        then = f" ({self.hint})" if self.hint and self.hint not in self.message else ""
        return f"{where}{self.message}{then}"


class InvalidArgument(ApiError):
    """The request is invalid. `field` and `hint` say what to change."""


class NotFound(ApiError):
    """The named job, run, worker, calendar or other resource does not exist."""


class AlreadyExists(ApiError):
    """The name is taken. `apply_job` and `apply_calendar` replace an existing definition."""


class FailedPrecondition(ApiError):
    """The current state does not allow the call. Retrying does not help until the state changes."""


class Fenced(FailedPrecondition):
    """The lease has ended, or a newer attempt has advanced the fence. Stop the attempt."""


class Conflict(ApiError):
    """The resource has changed since it was read, or another change is in progress. Read again."""


class RevisionCompacted(ApiError):
    """The revision is too old to resume a watch from. Watch again from revision 0."""


class NotAllowed(ApiError):
    """The token is missing or invalid, or lacks the required role or grant."""


class Overloaded(ApiError):
    """The cluster is overloaded, its disk is full, or a quota is reached. Retry later.

    The rejected request wrote nothing. `reason` is `OVERLOADED`, `DISK_FULL` or `QUOTA_EXCEEDED`.
    """


class OutcomeUnknown(ApiError):
    """The write may or may not have succeeded. Retry it only with the same `request_id`."""


class DeadlineExceeded(ApiError):
    """No response arrived within the client's timeout. A write may still have succeeded."""


class Unimplemented(ApiError):
    """The node does not know the call, because it has another release than the client."""


class Unavailable(ApiError):
    """No node could serve the call within the client's timeout."""


class NoLeader(Unavailable):
    """Nodes responded, but none knew of a leader. Usually, fewer than a majority are up."""


class AttemptFailed(TocsinError):
    """Raise this in a handler to fail the attempt with a chosen kind of error.

    Args:
        message: A description to show with the run.
        kind: Compared with `RetryPolicy.non_retryable_errors`. Default: the exception's class name.
        retryable: Whether the run may be retried.
        retry_after: The minimum delay before the next attempt. Default: as in the job's retry
            policy.
    """

    def __init__(
        self,
        message: str = "",
        *,
        kind: str | None = None,
        retryable: bool = True,
        retry_after: timedelta | None = None,
    ) -> None:
        super().__init__(message)
        self.kind = kind or type(self).__qualname__
        self.retryable = retryable
        self.retry_after = retry_after


class Permanent(AttemptFailed):
    """Raise this in a handler to fail the run without further attempts."""

    def __init__(self, message: str = "", *, kind: str | None = None) -> None:
        super().__init__(message, kind=kind, retryable=False)


class RetryLater(AttemptFailed):
    """Raise this in a handler to fail the attempt and delay the next one.

    Args:
        after: The minimum delay, as a timedelta or in seconds.
    """

    def __init__(
        self, after: timedelta | float, message: str = "", *, kind: str | None = None
    ) -> None:
        wait = after if isinstance(after, timedelta) else timedelta(seconds=after)
        message = message or f"the handler asked for a retry in {wait.total_seconds():g} s or later"
        super().__init__(message, kind=kind, retry_after=wait)


class Snooze(TocsinError):
    """Raise this in a handler to be called again later, without failing or using an attempt.

    The run keeps its checkpoint and idempotency key.

    Args:
        delay: A timedelta, seconds, or text such as `10m`. It is kept within 1 second to 31 days.
        message: What the run waits for, to show with it.

    Raises:
        ValueError: `delay` is not a duration.

    Example:
        >>> Snooze("10m", "the export is not ready").delay
        datetime.timedelta(seconds=600)
    """

    def __init__(self, delay: timedelta | float | str, message: str = "") -> None:
        if isinstance(delay, str):
            if (delay_ms := durations.milliseconds(delay)) is None:
                raise ValueError(f"delay is {delay!r}, expected a duration such as 90s or 10m")
            delay = float(delay_ms) / 1_000
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
        self.delay = timedelta(seconds=min(max(seconds, SNOOZE_MIN_S), SNOOZE_MAX_S))
        self.message = message
        super().__init__(self.delay, message)

    def __str__(self) -> str:
        return str(self.message)


class ControlFlow(BaseException):
    """The attempt must stop. It is not an `Exception`, so `except Exception` does not catch it."""


class Cancelled(ControlFlow):
    """The run was cancelled."""


class LeaseLost(ControlFlow):
    """The lease has ended or could not be renewed. Stop now: another attempt may be running."""


class TimedOut(ControlFlow):
    """The attempt timeout has passed."""


class Draining(ControlFlow):
    """The worker is shutting down and has stopped waiting for its handlers."""


_BY_REASON: Mapping[str, type[ApiError]] = {
    "CALENDAR_EXISTS": AlreadyExists,
    "CHANGE_IN_PROGRESS": FailedPrecondition,
    "ETAG_MISMATCH": Conflict,
    "FENCED": Fenced,
    "JOB_EXISTS": AlreadyExists,
    "LEADER_NOT_READY": NoLeader,
    "NOT_LEADER": NoLeader,
    "NO_LEADER": NoLeader,
    "OUTCOME_UNKNOWN": OutcomeUnknown,
    "OVERLOADED": Overloaded,
    "DISK_FULL": Overloaded,
    "QUOTA_EXCEEDED": Overloaded,
    "REVISION_COMPACTED": RevisionCompacted,
    "SHUTTING_DOWN": Unavailable,
}

_BY_CODE: Mapping[str, type[ApiError]] = {
    "ABORTED": Conflict,
    "ALREADY_EXISTS": AlreadyExists,
    "DEADLINE_EXCEEDED": DeadlineExceeded,
    "FAILED_PRECONDITION": FailedPrecondition,
    "INVALID_ARGUMENT": InvalidArgument,
    "NOT_FOUND": NotFound,
    "OUT_OF_RANGE": InvalidArgument,
    "PERMISSION_DENIED": NotAllowed,
    "RESOURCE_EXHAUSTED": Overloaded,
    "UNAUTHENTICATED": NotAllowed,
    "UNAVAILABLE": Unavailable,
    "UNIMPLEMENTED": Unimplemented,
}


def error_class(code: str, reason: str) -> type[ApiError]:
    """Returns the exception class for an error's reason, or else for its gRPC code's name."""
    return _BY_REASON.get(reason) or _BY_CODE.get(code) or ApiError
