"""What keeps a child from being granted, and what its end means for its parent.

A parent never has a lease. It is LEASED from its start to the end of its last child, so it counts
as its job's active run. Children have a run index of their own, so the rules for occurrences,
results and history never see them.
"""

from __future__ import annotations

from msgspec.structs import replace

from tocsin_node.core.model import Family, JobSpec, Overlap, Run, RunState, changed
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.store.state import State

CHILDREN_FAILED = "children-failed"  # error kinds, which begin the reason of a run
NO_HOSTS = "no-hosts"
HOST_ABSENT = "host-absent"
REASON_CHARS_MAX = 300

_SUCCEEDED, _LEASED = RunState.SUCCEEDED, RunState.LEASED


def grant_refusal(state: State, run: Run) -> Rejected | None:
    """Why a run of a fan-out job that is otherwise ready cannot be granted."""
    child = run.origin.child
    if child is None:
        return Rejected(Reason.NOT_READY, f"run {run.name} is a parent; only its children run")
    if state.runs[child.parent].stage.cancel_requested:
        return Rejected(Reason.NOT_READY, f"the parent of run {run.name} is being cancelled")
    # Grants in one entry share a token, but a token must order runs that exclude each other.
    if run.stage.last_token == state.index or (
        child.host and any(other.last_token == state.index for other in _rivals(state, run))
    ):
        return Rejected(Reason.BLOCKED, f"run {run.name} would share its token")
    return None


def excluded_by(state: State, run: Run) -> str | None:
    """The child of the same job on the same host that a child waits for."""
    for other in _rivals(state, run):
        if other.state is _LEASED or (
            other.state is RunState.RETRY_WAIT and run.state is RunState.PENDING
        ):
            return other.name
    return None


def _rivals(state: State, run: Run) -> list[Run]:
    """The unfinished children that may not run beside a child."""
    child = run.origin.child
    if child is None or not child.host:
        return []
    overlaps = run.template.overlap is Overlap.ALLOW
    others = map(state.runs.__getitem__, sorted(state.families.lanes[run.job, child.host]))
    return [
        other
        for other in others
        if other.name != run.name and not (overlaps and other.template.overlap is Overlap.ALLOW)
    ]


def same_split(one: JobSpec, other: JobSpec) -> bool:
    """Whether the children of a run of one definition mean the same under the other."""
    if one.fan_out is None or other.fan_out is None:
        return False
    return (one.fan_out.count, one.fan_out.names) == (other.fan_out.count, other.fan_out.names)


def is_done(family: Family, index: int) -> bool:
    return bool(family.done[index >> 3] & (1 << (index & 7)))


def counted(state: State, run: Run) -> Run:
    """The parent of a child that has just ended; ended too, if that was its last."""
    child = run.origin.child
    assert child is not None, f"{run.name} is no child"
    parent = state.runs[child.parent]
    family = parent.stage.family
    assert family is not None, f"{parent.name} has a child but has not started"
    unfinished = family.unfinished - 1
    if child.host:
        state.families.put_child(run)
    if run.stage.state is _SUCCEEDED:
        index, done = run.part_index, bytearray(family.done)
        done[index >> 3] |= 1 << (index & 7)
        succeeded = family.succeeded + 1
        family = replace(family, unfinished=unfinished, succeeded=succeeded, done=bytes(done))
    else:
        failed = run.stage.state is RunState.FAILED
        problem = family.problem
        if not (family.failed if failed else problem):
            problem = f"{run.part_name}: {run.reason}"[:REASON_CHARS_MAX]
        family = replace(
            family,
            unfinished=unfinished,
            failed=family.failed + failed,
            cancelled=family.cancelled + (not failed),
            problem=problem,
        )
    return with_family(state, parent, family)


def with_family(state: State, parent: Run, family: Family) -> Run:
    """A started parent with new counts. It ends if no child is unfinished or still to come."""
    stage = replace(parent.stage, family=family, revision=state.index)
    if family.unfinished or not (stage.cancel_requested or family.created == family.count):
        return replace(parent, stage=stage)
    end, reason = _outcome(parent, family)
    return changed(
        replace(parent, stage=stage),
        state=end,
        reason=reason,
        end_time_ms=state.time_ms,
        end_index=state.index,
    )


def _outcome(parent: Run, family: Family) -> tuple[RunState, str]:
    assert parent.template.fan_out is not None, f"{parent.name} is no parent"
    if family.count and family.succeeded == family.count:
        return _SUCCEEDED, ""
    if parent.cancel_requested:
        return RunState.CANCELLED, parent.reason
    if not (family.succeeded or family.failed or family.cancelled):
        return RunState.FAILED, f"{NO_HOSTS}: no host of queue {parent.template.queue} matches"
    tolerated = parent.template.fan_out.tolerate if family.succeeded else 0
    if family.failed > tolerated:
        return RunState.FAILED, f"{CHILDREN_FAILED}: {summary(family)}; first: {family.problem}"
    end = RunState.CANCELLED if family.failed + family.cancelled > tolerated else _SUCCEEDED
    return end, summary(family) + (f"; first: {family.problem}" if family.problem else "")


def summary(family: Family) -> str:
    """Such as `13 of 16 parts succeeded, 1 failed`."""
    text = f"{family.succeeded} of {family.count} {'hosts' if family.hosts else 'parts'} succeeded"
    counts = (family.failed, "failed"), (family.cancelled, "cancelled")
    return ", ".join([text, *(f"{count} {word}" for count, word in counts if count)])


def for_retry(family: Family | None) -> Family | None:
    """What a retried parent keeps: its children's names, and which of them have succeeded."""
    if family is None or not family.count:
        return None
    return Family(family.count, family.done, family.hosts, succeeded=family.succeeded)


def error_of(run: Run) -> tuple[str, str]:
    """The error kind and message of a parent that failed for its children; else empty."""
    kind, _, message = run.reason.partition(": ")
    is_own = run.stage.family is not None and kind in (CHILDREN_FAILED, NO_HOSTS)
    return (kind, message) if is_own and run.state is RunState.FAILED else ("", "")
