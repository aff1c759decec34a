"""Checks that a caller may use a lease or fence.

A lease's fencing token is not secret, so knowing it does not prove that a caller holds the lease.
"""

from collections.abc import Sequence
from typing import TypeVar

from msgspec.structs import replace

from tocsin_node.admission import RequestError
from tocsin_node.core.access import team_of
from tocsin_node.core.batch import Successes
from tocsin_node.core.command import Complete, Release, SaveCheckpoint
from tocsin_node.core.model import Run, namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.service.access.caller import ANONYMOUS, Caller, Role

_Report = TypeVar("_Report", bound=Complete | Release | SaveCheckpoint | Successes)


def instance_id(caller: Caller, chosen: str) -> str:
    """Prefixes a worker's instance id with the name of its principal.

    A worker therefore cannot take over the session of another principal's worker.
    """
    return chosen if caller is ANONYMOUS else f"{caller.name}/{chosen}"


def may_report(state: State, caller: Caller, run: Run | None, token: int) -> bool:
    """Whether the caller holds this lease or, if the lease has ended, serves the run's queue."""
    # A token above the log index has not been issued yet. The caller could have guessed it, and it
    # might go to another worker before this report is applied.
    if run is None or token > state.index:
        return False
    lease = run.stage.lease
    if lease is not None and lease.token == token:
        return lease.instance_id.startswith(f"{caller.name}/")
    if team_of(caller.name) not in ("", namespace_of(run.name)):  # The run is another team's.
        return False
    return caller.has(Role.WORKER, state.queue_of(run))


def screened(state: State, caller: Caller, reports: Sequence[_Report]) -> Sequence[_Report]:
    """Returns the reports, with the run name cleared in those that the caller may not make.

    The state machine then rejects those reports with RUN_NOT_FOUND.
    """
    if caller is ANONYMOUS:
        return reports
    kept: list[_Report] = []
    stored = state.runs.get
    for report in reports:
        if isinstance(report, Successes):
            pairs = zip(report.runs, report.tokens, strict=True)
            runs = [
                run if may_report(state, caller, stored(run), token) else "" for run, token in pairs
            ]
            kept.append(replace(report, runs=runs))
        elif may_report(state, caller, stored(report.run), report.token):
            kept.append(report)
        else:
            kept.append(replace(report, run=""))
    return kept


def require_advance(state: State, caller: Caller, run: str, token: int, resource: str) -> None:
    """Checks that the caller may advance a fence with this lease."""
    if caller is ANONYMOUS:
        return
    if not may_report(state, caller, state.runs.get(run), token):
        message = f"the lease on {run} has ended or does not belong to {caller.name}"
        raise RequestError("FENCED", message)
    namespace = namespace_of(run)
    if not state.access.policy(namespace).allows_fence(resource):
        raise RequestError(
            "PERMISSION_DENIED",
            f"fence {resource} is not granted to namespace {namespace}; use a name that begins "
            f"with {namespace}/, or ask an admin to grant a fence prefix",
        )


def require_fence_read(state: State, caller: Caller, resource: str) -> None:
    """Raises unless the caller is a viewer or worker of a namespace that may advance the fence."""
    if caller.has(Role.VIEWER):
        return
    for policy in (state.access.policy(namespace_of(resource)), *state.access.namespaces.values()):
        if policy.allows_fence(resource) and (
            caller.sees(policy.name)
            or any(caller.has(Role.WORKER, queue) for queue in policy.queues)
        ):
            return
    raise caller.missing(Role.VIEWER, purpose=f"in a namespace that may use fence {resource}")
