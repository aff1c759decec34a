"""Creates subscriptions on a `Machine`, and reads the events that they receive."""

from typing import Any

from tests.support.machine import Machine
from tocsin_node.core.model import (
    DEFAULT_EVENTS,
    EventKind,
    Job,
    Notify,
    Overlap,
    Run,
)

JOB, OTHER, SUB = "team/job", "team/other", "team/pager"
FIRST_EVENTS = (EventKind.ATTEMPT_FAILED, *DEFAULT_EVENTS)  # those that every schema has
ALL = tuple(sorted(FIRST_EVENTS))


def subscribe(
    m: Machine, name: str = SUB, events: tuple[EventKind, ...] = ALL, *jobs: str, **changes: Any
) -> Job:
    changes.setdefault("overlap", Overlap.ALLOW)
    return m.create(name, every_s=0, notify=Notify(events, jobs), **changes)


def told(m: Machine, name: str = SUB) -> list[EventKind]:
    return [run.event.kind for run in m.runs(name) if run.event is not None]


def end(m: Machine, job: str = JOB, *, well: bool) -> Run:
    """A run of the job that ends at its first attempt."""
    run = m.trigger(job).name
    token = m.grant(run)
    if well:
        m.succeed(run, token)
    else:
        m.fail(run, token, retryable=False)
    return m.state.runs[run]
