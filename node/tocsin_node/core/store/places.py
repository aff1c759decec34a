"""Puts a rebuilt or backfilled `in_order` run where its work originally stood in its key's line.

A stored run that is retried needs none of this, because it keeps its due time and position.
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.jitter import jitter_ms
from tocsin_node.core.model import Job, JobSpec, Overlap, Run
from tocsin_node.core.store import lines
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry


def are_kept(state: State, spec: JobSpec) -> bool:
    return spec.overlap is Overlap.IN_ORDER and state.schema >= schemas.KEEPS_PLACES


def recorded(state: State, run: Run, entry: Entry) -> Entry:
    """A run's undone work with the run's due time and position, if its order matters."""
    if not are_kept(state, run.template):
        return entry
    due_time_ms, position, _ = lines.rank_of(run)
    low, high = lines.split(position)
    return replace(entry, place=(due_time_ms, low), position_high=high)


def restored(state: State, job: Job, run: Run, entry: Entry | None = None) -> Run:
    """A new run, moved to the place in its undone work, or else to that of its nominal time."""
    if not are_kept(state, run.template):
        return run
    due_time_ms, position = _scheduled_due_ms(state, job, run), 0
    if entry is not None and entry.place is not None:
        due_time_ms, low = entry.place
        position = lines.joined(low, entry.position_high)
    origin = lines.with_position(run.origin, position)
    return replace(run, origin=replace(origin, due_time_ms=due_time_ms))


def _scheduled_due_ms(state: State, job: Job, run: Run) -> int:
    if run.nominal_time_ms is None:
        return run.due_time_ms
    if state.schema >= schemas.JITTER_FROM_DEFINITION:
        delay_ms = jitter_ms(job.name, job.template.jitter_ms)
    else:
        delay_ms = (job.due_time_ms or 0) - (job.next_time_ms or 0)
    return min(run.nominal_time_ms + delay_ms, run.due_time_ms)
