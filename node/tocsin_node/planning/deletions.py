"""What a job's latest deletion means for a job of its name that is created again."""

from __future__ import annotations

from tocsin_node.core.model import Job
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.state import State

DELETED = "deleted"  # stands in for the ledger's reason, for a time in a gap


def latest(state: State, name: str) -> Removed | None:
    """The record of a job's latest deletion, unless that job was an earlier team's."""
    # Before schema 11, only a deletion that kept its archived runs left a record.
    records = (*state.deleted_schedules.of(name), *state.removed.of(name)[-1:])
    found = max(records, key=lambda each: each.time_ms, default=None)
    return None if found is None or state.access.is_earlier(name, found.time_ms) else found


def with_gap(state: State, name: str) -> Removed | None:
    """Like `latest`, if the job would have run had it not been deleted."""
    found = latest(state, name)
    return None if found is None or found.was_paused or found.was_finished else found


def gap_after_ms(deletion: Removed) -> int:
    """The instant after which a scheduled job's gap begins. A prune may have paused it earlier."""
    return deletion.next_time_ms - 1 if deletion.next_time_ms else deletion.time_ms


def gap_until_ms(state: State, job: Job) -> int:
    # A restored job has its earlier anchor, and its ledger begins when it returned.
    return min(job.create_time_ms, max(job.anchor_time_ms, state.ledger[job.name].floor_ms))
