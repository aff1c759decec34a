"""Makes a run pending again, under its own name and so with its idempotency key."""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import NOTIFY_SCHEMA
from tocsin_node.core.job_traits import same_execution
from tocsin_node.core.model import Disposal, Ending, Extra, KeyState, Misfit, Run, RunState, changed
from tocsin_node.core.rules.by_request import params
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.policies import start_deadlines
from tocsin_node.core.rules.undone_work import undone_runs
from tocsin_node.core.store import kept_days
from tocsin_node.core.store.runs import LEAVE, enter_pending, put_run, release_version
from tocsin_node.core.store.state import State

_RETRIES_WHEN_DUE = NOTIFY_SCHEMA  # from this schema, a manual retry waits for the due time
_RETRIED_KEY_STATES = {KeyState.NEWEST: KeyState.RETRIED, KeyState.REPLACED: KeyState.SUPERSEDED}


def requeue(state: State, run: Run, *, current_definition: bool) -> None:
    """Stores a run as PENDING, with all its attempts available."""
    if run.origin.key and checks.ended(run):
        key_state = _RETRIED_KEY_STATES.get(run.origin.key_state, run.origin.key_state)
        run = replace(run, origin=replace(run.origin, key_state=key_state))
    job, again = state.jobs[run.job], anew(state, run)
    if run.stage.disposal is not Disposal.USUAL:
        again = changed(again, disposal=undone_runs.retrying(state, run))
    if current_definition and run.version != job.version:
        if run.checkpoint and not same_execution(state.spec_of(run), job.spec):
            # The new handler or payload may not understand the old one's checkpoint.
            again = changed(again, checkpoint=b"")
        origin = params.current_origin(state, run)
        again = replace(again, version=job.version, template=job.template, origin=origin)
        again = changed(again, misfit=Misfit.NONE, next_key="")
        again = kept_days.kept(state, run, again)
        release_version(state, run)
    elif checks.ended(run):
        # The request asks for the run's own definition, so it follows only later edits.
        update = state.updates.get(run.job)
        again = changed(again, misfit=Misfit.NONE, judged_version=update.version if update else 0)
    before = state.runs.get(run.name)
    put_run(state, again)
    # If the run was already PENDING, `put_run` did not update the indexes of pending runs. Update
    # them here, because the run now counts as retried, and its queue may have changed.
    if before is not None and before.state is RunState.PENDING:
        own = state.index_for(before)
        LEAVE[before.state](state, own, before)
        enter_pending(state, own, again)


def restart(state: State, run: Run) -> None:
    """Retries a waiting run with its job's current definition, without ending it first."""
    start_deadlines.close_ranges(state, run)
    requeue(state, run, current_definition=True)


def anew(state: State, run: Run) -> Run:
    """The run reset to PENDING with all its attempts available. Past attempts stay on record."""
    # Cancelling and retrying a run must not let it start before its due time.
    soonest_ms = run.due_time_ms if state.schema >= _RETRIES_WHEN_DUE else 0
    return changed(
        run,
        state=RunState.PENDING,
        ready_time_ms=max(state.time_ms, soonest_ms),
        attempt_count=0,
        release_count=0,
        releases=run.stage.releases and replace(run.stage.releases, backs_off=False),
        drain_count=0,
        snoozes=None,
        timeout_stop_time_ms=0,
        timeout_stopped_ms=0,
        cancel_requested=False,
        is_restarting=False,
        is_handled=False,
        holds_key=False,
        reason="",
        ending=Ending.UNRECORDED,
        end_time_ms=None,
        end_index=0,
        extra=Extra.NO,
        outlives_retention=False,
        disposal=Disposal.USUAL,
        due_since_ms=state.time_ms if state.schema >= schemas.OUTCOME_CLOCKS else 0,
        hand_retry_count=run.hand_retry_count + 1,
        family=children.for_retry(run.stage.family),
        revision=state.index,
    )
