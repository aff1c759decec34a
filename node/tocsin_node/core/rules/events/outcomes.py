"""Records what the clocks of leader/blocked/clocks.py need, and unfinished runs do not show.

That is a job's `Baseline`, and the due work that a policy has dropped, which the job still "owes".
"""

from msgspec.structs import replace

from tocsin_node.core import allowances, endings, schemas
from tocsin_node.core.allowances import Baseline, Loss, Owed
from tocsin_node.core.command import Decision
from tocsin_node.core.model import Ending, Job, KeyState, Origin, Run, RunState, changed
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.baselines import (
    baseline_of,
    due_since_ms,
    is_paused,
    is_shut,
    learn,
    progress_ms,
    released_time_ms,
    resumed_time_ms,
    stopped_periods,
)
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.runs import put_quietly
from tocsin_node.core.store.state import State

_SUCCEEDED = RunState.SUCCEEDED
UPDATES_PER_FLOOR = 1_800  # a stream of quick successes updates a baseline once a second


def run_ended(state: State, run: Run, own: RunIndex) -> None:
    """Every run passes through here, so an ordinary success returns at once."""
    job, origin, stage, now_ms = run.job, run.origin, run.stage, state.time_ms
    replaced_ms = _settle(state, run) if job in state.owed else 0
    took_ms = now_ms - (replaced_ms or stage.due_since_ms or origin.due_time_ms)
    if (
        allowances.FACTOR * took_ms <= allowances.FLOOR_MS
        and stage.state is _SUCCEEDED
        and not origin.only
    ):
        if job in state.baselines:
            if _is_current(state.baselines[job], now_ms):
                if own.pending:
                    state.baselines[job] = _with_pass(state, state.baselines[job], run)
                return
        elif not own.pending:
            return
    if state.schema >= schemas.OUTCOME_CLOCKS and job not in state.tombstones:
        _update_baseline(state, run, own, replaced_ms)


def _is_current(baseline: Baseline, now_ms: int) -> bool:
    is_fresh = UPDATES_PER_FLOOR * (now_ms - baseline.outcome_time_ms) < allowances.FLOOR_MS
    return is_fresh and baseline.recent == allowances.ALL_QUICK


def _update_baseline(state: State, run: Run, own: RunIndex, replaced_ms: int) -> None:
    baseline, now_ms = baseline_of(state, run.job, without=run.name), state.time_ms
    if run.state is not RunState.CANCELLED:
        baseline = replace(learn(state, baseline, run, replaced_ms), outcome_time_ms=now_ms)
        if _is_full_success(run):
            baseline = replace(baseline, success_time_ms=now_ms)
        if own.pending:
            baseline = _with_pass(state, baseline, run)
    elif progress_ms(run) > baseline.outcome_time_ms:
        baseline = replace(baseline, outcome_time_ms=progress_ms(run))
    is_plain = baseline.recent == allowances.ALL_QUICK and not (baseline.spells or own.pending)
    # A job that often has a backlog keeps its record, so that it is not built again and again.
    had_backlog = bool(baseline.passes) and baseline.passes[-1][1] + allowances.FLOOR_MS > now_ms
    if is_plain and not had_backlog and _is_full_success(run):
        state.baselines.pop(run.job, None)
    else:
        state.baselines[run.job] = baseline


def _with_pass(state: State, baseline: Baseline, run: Run) -> Baseline:
    spec = state.jobs[run.job].template
    return allowances.with_pass(baseline, spec, due_since_ms(run), state.time_ms)


def _is_full_success(run: Run) -> bool:
    return run.state is _SUCCEEDED and not run.origin.only


def _settle(state: State, run: Run) -> int:
    """A success settles what is owed. So does cancelling the key whose inputs were replaced.

    Returns since when the work of a run with a key was due, if inputs were replaced; otherwise 0.
    """
    owed, key = state.owed[run.job], run.origin.key
    is_cancelled = run.cancel_requested and run.origin.key_state is not KeyState.REPLACED
    caused_skip = owed.loss is Loss.OVERLAP and due_since_ms(run) <= owed.since_ms
    stands_in = caused_skip and state.schema < schemas.TWO_SIGNALS
    is_done = run.state is _SUCCEEDED and (stands_in or not run.origin.only)
    if is_done or (is_cancelled and key and key == owed.key):
        del state.owed[run.job]
    # Learning from another key's wait would let a stuck key lengthen its own allowance.
    was_replaced = key and key == owed.key and owed.loss is Loss.REPLACED
    return min(owed.since_ms, due_since_ms(run)) if was_replaced else 0


def time_skipped(state: State, job: Job, decision: Decision, loss: Loss) -> None:
    due_ms, nominal_ms = decision.due_time_ms, decision.occurrence_ms or 0
    # A time from before the job's last change was kept back by a pause.
    if due_ms < job.update_time_ms or is_paused(state, job.name, job.template.queue):
        return
    resumed_ms = resumed_time_ms(state, job.name, job.template.queue)
    if max(resumed_ms, _last_stop_ms(state, job.name)) <= due_ms:
        _owe(state, job.name, Owed(due_ms, nominal_ms, nominal_ms, loss))


def run_dropped(state: State, run: Run, loss: Loss, *, key: str = "") -> None:
    """Call this when a policy ends a run or replaces its input. `key` is the key that does so."""
    due_ms, queue = due_since_ms(run), run.template.queue
    if due_ms > state.time_ms or run.cancel_requested or offboarding.is_withheld(state, run):
        return
    # An interruption that left the run half of its time did not make it miss its deadline.
    halfway_ms = (max(due_ms, run.due_time_ms) + state.time_ms) // 2
    interrupted_ms = max(released_time_ms(state, run.job, queue), _last_stop_ms(state, run.job))
    if is_held_by_pause(state, run) or (loss is Loss.DEADLINE and interrupted_ms > halfway_ms):
        return
    from_ms, to_ms = run.covers_from_ms or due_ms, run.covers_to_ms or due_ms
    _owe(state, run.job, Owed(due_ms, from_ms, to_ms, loss, key))


def is_held_by_pause(state: State, run: Run) -> bool:
    """Whether a pause of its job, queue or namespace keeps a run from continuing."""
    if state.schema < schemas.TWO_SIGNALS:
        return is_paused(state, run.job, run.template.queue)
    if run.lease is not None:
        return False
    return holds.is_held(state, run) or is_shut(state, run.job, run.template.queue)


def run_superseded(state: State, run: Run) -> None:
    """Hands an ended run's clock to its key's newest run, which other keys do not settle."""
    heir = state.runs.get(state.keyed.newest(run.job, run.origin.key))
    if heir is None or heir.end_index or endings.of(run) is not Ending.SUPERSEDED:
        return
    if 0 < (since_ms := inherited_ms(state, run, heir.origin)) < due_since_ms(heir):
        put_quietly(state, changed(heir, due_since_ms=since_ms))


def inherited_ms(state: State, old: Run, new: Origin) -> int:
    """Since when a key's new input counts as due, if it keeps the clock of `old`; otherwise 0.

    A short delay, such as a debounce, keeps the clock. A longer one postpones the work on purpose.
    """
    due_ms, delay_ms = due_since_ms(old), new.due_time_ms - state.time_ms
    if state.schema < schemas.OUTCOME_CLOCKS or due_ms > state.time_ms:
        return 0
    is_postponed = allowances.FACTOR * delay_ms > allowances.FLOOR_MS
    return 0 if is_postponed or offboarding.precedes_handover(state, old.job, due_ms) else due_ms


def _last_stop_ms(state: State, job: str) -> int:
    """When the last outage or shard move that stopped a job ended; 0 if none is on record."""
    return max((until_ms for _, until_ms in stopped_periods(state, job)), default=0)


def _owe(state: State, job: str, new: Owed) -> None:
    if state.schema < schemas.OUTCOME_CLOCKS:
        return
    if (old := owed_by(state, job)) is not None:
        new = Owed(
            min(old.since_ms, new.since_ms),
            min(old.from_ms, new.from_ms),
            max(old.to_ms, new.to_ms),
            new.loss,
            new.key if new.key == old.key else "",
        )
    state.owed[job] = new


def owed_by(state: State, job: str) -> Owed | None:
    """What a job owes, unless that is an earlier team's work."""
    owed = state.owed.get(job)
    if owed is None or offboarding.precedes_handover(state, job, owed.since_ms):
        return None
    return owed


def dismiss(state: State, job: str, from_ms: int, to_ms: int) -> None:
    """Settles the owed work of a period, if the period includes its first time."""
    owed = state.owed.get(job)
    if owed is None or not from_ms <= owed.from_ms <= to_ms:
        return
    if to_ms >= owed.to_ms:
        del state.owed[job]
    else:
        state.owed[job] = replace(owed, since_ms=max(owed.since_ms, to_ms), from_ms=to_ms + 1)
