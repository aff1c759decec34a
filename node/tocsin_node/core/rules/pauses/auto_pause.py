"""`pause_after_failures`: pauses a job after N failed runs in a row.

The pause also keeps the job's waiting runs from starting (see holds.py).
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import EventKind, PauseCause, Run, RunState
from tocsin_node.core.rules.definitions import chains
from tocsin_node.core.rules.events import notifications
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines import needs
from tocsin_node.core.store.jobs import put_job
from tocsin_node.core.store.state import State

NOTE = "paused automatically"  # the first words of the `pause_note` that this module sets


def run_ended(state: State, run: Run, streak: int) -> None:
    """Pauses the run's job if `streak`, its count of failed runs in a row, reaches the limit.

    Unlike a manual pause, this does not change the job's version or mark. A job that is already
    paused is held too, and keeps the cause and note of that pause.
    """
    job = state.job(run.job)
    if run.state is not RunState.FAILED or job is None or holds.is_holding(state, job.name):
        return
    if needs.unmet_cause(run):
        # The run failed because a job that it needs did not succeed. Do not pause this job, as it
        # would stay paused after the other job is fixed.
        return
    if 0 < job.template.pause_after_failures <= streak:
        note = f"{NOTE} after " + (
            f"{streak} failed runs in a row" if streak > 1 else "a failed run"
        )
        if job.paused and state.schema >= schemas.PAUSE_CAUSES:
            cause, shown = holds.pause_of(state, job.name).cause, job.pause_note
        else:
            cause, shown = PauseCause.FAILURES, note
        holds.set_pause(state, job.name, cause, hold=True, is_automatic=True)
        put_job(state, replace(job, paused=True, pause_note=shown))
        if job.name in state.chains:
            chains.renew(state, job.name)
        event = notifications.job_event(state, EventKind.AUTO_PAUSED, job, run.name, note)
        notifications.tell(state, event)
