"""`pause_after_failures`: pauses a job, and holds its runs, after N failed runs in a row."""

from __future__ import annotations

from msgspec.structs import replace

from tocsin_node.core.model import EventKind, Run, RunState
from tocsin_node.core.rules import holds, needs, notifications
from tocsin_node.core.store.jobs import put_job
from tocsin_node.core.store.state import State

NOTE = "paused automatically"  # how the note of such a pause begins


def run_ended(state: State, run: Run, streak: int) -> None:
    """Pauses the job with a hold if its failures reach the limit. Version and mark are kept."""
    job = state.job(run.job)
    if run.state is not RunState.FAILED or job is None or holds.is_holding(state, job.name):
        return
    if needs.unmet_cause(run):
        return  # an upstream job is at fault, and this job would stay paused after its repair
    if 0 < job.template.pause_after_failures <= streak:
        note = f"{NOTE} after " + (
            f"{streak} failed runs in a row" if streak > 1 else "a failed run"
        )
        holds.set_pause(state, job.name, hold=True)
        put_job(state, replace(job, paused=True, pause_note=note))
        notifications.job_event(state, EventKind.AUTO_PAUSED, job, run.name, note)
