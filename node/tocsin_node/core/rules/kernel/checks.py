"""The tests that rules share, and their rejections.

A command may reach the log late, or twice. These tests make that harmless.

Invariants:
    - A command about an attempt counts only with the token of the run's live lease.
    - A command that was planned from a job counts only if the job has not changed since.
    - A request is applied once. If its send time shows that its id may have been forgotten, it is
      rejected.
"""

from typing import Any, Protocol, TypeGuard

from tocsin_node.core.command import RequestKey
from tocsin_node.core.model import FINAL_STATES, Job, Lease, Request, Run
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.store.state import State


class PlannedCommand(Protocol):
    """A command that names the job as the leader saw it."""

    @property
    def uid(self) -> int: ...
    @property
    def version(self) -> int: ...
    @property
    def mark_time_ms(self) -> int: ...


def has_token(lease: Lease | None, token: int) -> TypeGuard[Lease]:
    """The fencing test: whether a command's token is that of its run's live lease."""
    return lease is not None and lease.token == token


def is_planned_from(job: Job, command: PlannedCommand) -> bool:
    """Whether the job has been neither replaced, edited nor fired since the leader read it."""
    is_same_definition = command.uid == job.uid and command.version == job.version
    return is_same_definition and command.mark_time_ms == job.mark_time_ms


def ended(run: Run) -> bool:
    return run.state in FINAL_STATES


def known_request(
    state: State, key: RequestKey, subjects: dict[str, Any], name: str | None = None
) -> Result | None:
    """Detects a repeated request, and returns the current value of what it created or changed.

    Returns None for a new request. A request that is older than the retained request ids is
    rejected, because it may already have been applied.

    Args:
        subjects: the table in which to look up that value, such as `state.jobs`.
        name: the job or other object that the request is about. It selects the cutoff time for old
            requests; see `Requests.floor_of`.
    """
    if not key.id:  # an item of a batch has no request id; only the whole batch has one
        return None
    known = state.requests.find(key)
    if known is None:
        floor_ms = state.requests.floor_of(key, name)
        if 0 < key.sent_time_ms <= floor_ms:
            return Rejected(
                Reason.REQUEST_EXPIRED,
                f"request {key.id} is too old to be recognized as a repeat; check whether it took "
                "effect, and if not, resend it with a new id",
                {"floor_time_ms": str(floor_ms)},
            )
        return None
    if known.digest != key.digest:
        return id_reused(key, known.subject)
    return Applied(subjects.get(known.subject), repeated=True)


def id_reused(key: RequestKey, subject: str = "") -> Rejected:
    """The caller may be repeating its request, so a new id could do the work twice."""
    return Rejected(
        Reason.REQUEST_ID_REUSED,
        f"request id {key.id} was used for a different request, which was accepted; a repeat must "
        "be unchanged, and separate work needs an id of its own",
        {"subject": subject} if subject else {},
    )


def remember(state: State, key: RequestKey, subject: str) -> None:
    """Records a request that has been applied, for `known_request`."""
    if key.id:
        request = Request(key.digest, subject, state.index, state.time_ms)
        state.requests.remember(state.requests.id_of(key), request, state.limits, state.schema)


def fenced(run: Run) -> Rejected:
    return Rejected(
        Reason.FENCED,
        f"the lease on {run.name} has ended or belongs to another worker",
        {"current_token": str(run.last_token)},
    )


def stale(job: Job) -> Rejected:
    return Rejected(Reason.STALE_PLAN, f"job {job.name} was changed concurrently", etag(job))


def etag_mismatch(job: Job) -> Rejected:
    return Rejected(Reason.ETAG_MISMATCH, f"job {job.name} is at version {job.version}", etag(job))


def etag(job: Job) -> dict[str, str]:
    return {"current_etag": str(job.version)}


def no_job(name: str) -> Rejected:
    return Rejected(Reason.JOB_NOT_FOUND, f"no job {name}", {"job": name})


def no_run(name: str) -> Rejected:
    return Rejected(Reason.RUN_NOT_FOUND, f"no run {name}", {"run": name})
