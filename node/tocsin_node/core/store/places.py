"""Puts a rebuilt or backfilled `in_order` run where its work originally stood in its key's line.

A stored run that is retried needs none of this, because it keeps its due time and position.
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import Job, JobSpec, Overlap, Run
from tocsin_node.core.store.lines import rank_of
from tocsin_node.core.store.state import State


def are_kept(state: State, spec: JobSpec) -> bool:
    return spec.overlap is Overlap.IN_ORDER and state.schema >= schemas.KEEPS_PLACES


def to_record(state: State, run: Run) -> tuple[int, int] | None:
    """The due time and position to store with a run's undone work, if its order matters."""
    return rank_of(run)[:2] if are_kept(state, run.template) else None


def restored(state: State, job: Job, run: Run, place: tuple[int, int] | None = None) -> Run:
    """A new run, moved to a recorded place or else to that of its nominal time."""
    if not are_kept(state, run.template):
        return run
    due_time_ms, position = place or (_scheduled_due_ms(job, run), 0)
    return replace(run, origin=replace(run.origin, due_time_ms=due_time_ms, position=position))


def _scheduled_due_ms(job: Job, run: Run) -> int:
    if run.nominal_time_ms is None:
        return run.due_time_ms
    jitter_ms = (job.due_time_ms or 0) - (job.next_time_ms or 0)
    return min(run.nominal_time_ms + jitter_ms, run.due_time_ms)
