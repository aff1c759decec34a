"""The conditions that keep a run from starting, whatever its due time and the concurrency limits.

The grant rule, the dispatcher and `run get` all read `STOPS`, so a new condition needs only a row.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tocsin_node.core.model import Run, Scope, ScopeKind, namespace_of
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store.access import missing_grant
from tocsin_node.core.store.state import State

POLLED: Scope = ScopeKind.QUEUE, "/polled"


@dataclass(frozen=True, slots=True)
class Stop:
    """One condition.

    Attributes:
        applies: whether it stops a waiting run. Every grant calls this, so it must be cheap.
        message: the reason that users see.
        scope: the key under which the dispatcher files the run until `Placement.limits_changed`
            rechecks that key. By default, the leader instead tests the run again every 2 seconds.
    """

    applies: Callable[[State, Run], bool]
    message: Callable[[State, Run], str]
    scope: Callable[[Run], Scope] = lambda _: POLLED

    def refusal(self, state: State, run: Run) -> Rejected:
        if self is DELETED:
            return Rejected(Reason.NOT_READY, f"the job of run {run.name} was deleted")
        return Rejected(Reason.BLOCKED, f"run {run.name} waits: {self.message(state, run)}")


DELETED = Stop(
    lambda state, run: run.job in state.tombstones,
    lambda *_: "its job was deleted, and it is about to be cancelled",
    lambda run: (ScopeKind.JOB, run.job),
)
HELD = Stop(
    holds.is_held,
    lambda state, run: holds.reason(state, run.job),
    lambda run: hold_scope(run.job),
)
UNGRANTED = Stop(
    lambda state, run: (
        state.access.enabled and state.access.lacks_grant(run.template.queue, run.job)
    ),
    lambda _, run: missing_grant(run.template.queue, run.job),
    lambda run: (ScopeKind.QUEUE, f"{namespace_of(run.job)}/{run.template.queue}"),
)
WITHHELD = Stop(
    offboarding.is_withheld,
    lambda _, run: offboarding.reason(run.job),
    lambda run: (ScopeKind.QUEUE, f"{namespace_of(run.job)}//earlier"),
)
CROWDED = Stop(
    capacity.waits_for_snoozes,
    lambda _, run: (
        f"namespace {namespace_of(run.job)} has too many pending runs, and earlier runs of "
        "this job are snoozing; it covers later times until there is room"
    ),
)
STOPS = DELETED, HELD, UNGRANTED, WITHHELD, CROWDED


def first(state: State, run: Run) -> Stop | None:
    for stop in STOPS:
        if stop.applies(state, run):
            return stop
    return None


def hold_scope(job: str) -> Scope:
    """Where held runs wait, so that a run triggered during the hold is not queued behind them."""
    return ScopeKind.QUEUE, f"{job}/hold"
