"""Silent pauses: which jobs they cover, and how long those jobs then have to catch up.

During a silent pause of a job, queue or namespace, notifications of new problems are held back (see
withheld.py). The job, queue or namespace stores when its last silent pause ends or ended, and when
it was last resumed. Notifications therefore resume on time even if the command that ends the pause
is delayed.
"""

from typing import TypeVar

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import Job, ScopeKind, ScopeLimits, namespace_of
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.silence import PauseTimes
from tocsin_node.core.store.state import State

# After a silent pause, a job has time to catch up before it is reported as late. That time is its
# shortest deadline, up to `CATCH_UP_MS_MAX`, or `CATCH_UP_MS` if it has no deadline.
CATCH_UP_MS = 60_000
CATCH_UP_MS_MAX = 600_000

_Paused = TypeVar("_Paused", PauseTimes, ScopeLimits)


def paused(record: _Paused, now_ms: int, *, silent_until_ms: int) -> _Paused:
    """Returns `record` updated for a new pause, which replaces any earlier one.

    If `silent_until_ms` is 0, the new pause is not silent, and an earlier silent pause ends now.
    """
    return replace(record, silent_until_ms=silent_until_ms or min(record.silent_until_ms, now_ms))


def resumed(record: _Paused, now_ms: int) -> _Paused:
    return replace(paused(record, now_ms, silent_until_ms=0), resume_time_ms=now_ms)


def job_paused(state: State, job: Job, *, silent_until_ms: int) -> None:
    if silent_until_ms or job.name in state.pause_times:
        times = state.pause_times.get(job.name) or PauseTimes(job.name)
        state.pause_times[job.name] = paused(times, state.time_ms, silent_until_ms=silent_until_ms)


def job_resumed(state: State, job: Job, *, was_holding: bool) -> None:
    own = state.run_indexes.get(job.name)
    may_hold_up = state.schema >= schemas.HELD_UP_JOBS and own is not None and own.active
    has_clock = state.schema >= schemas.OUTCOME_CLOCKS and (
        job.name in state.owed or not state.is_idle(job)
    )
    if state.schema >= schemas.PAUSE_TIMES and (
        job.template.finish_within_ms or job.name in state.pause_times or may_hold_up or has_clock
    ):
        times = state.pause_times.get(job.name) or PauseTimes(job.name)
        if state.schema >= schemas.TWO_SIGNALS:
            times = replace(times, hold_end_time_ms=None if was_holding else times.released_ms)
        state.pause_times[job.name] = resumed(times, state.time_ms)


def hold_ended(state: State, job: Job) -> None:
    """Restarts the clocks of the runs that a hold releases, although the job stays paused."""
    if state.schema >= schemas.TWO_SIGNALS and not state.is_idle(job):
        times = state.pause_times.get(job.name) or PauseTimes(job.name)
        state.pause_times[job.name] = replace(times, hold_end_time_ms=state.time_ms)


def is_silent(state: State, job: str) -> bool:
    """Whether a job's own pause is silent."""
    times = state.pause_times.get(job)
    return times is not None and state.time_ms < times.silent_until_ms


def covers(state: State, job: Job, now_ms: int) -> bool:
    """Whether a silent pause of the job, its queue or its namespace is in force."""
    return now_ms < _end_ms(state, job)


def excuses_delay(state: State, job: Job, now_ms: int) -> bool:
    """Whether a silent pause covers the job, or the job may still be catching up after one."""
    end_ms = _end_ms(state, job)
    if not end_ms or now_ms < end_ms:
        return bool(end_ms)
    spec = job.template
    deadlines = filter(None, (spec.finish_within_ms, spec.must_succeed_within_ms))
    until_ms = end_ms + min(min(deadlines, default=CATCH_UP_MS), CATCH_UP_MS_MAX)
    return now_ms < until_ms and _may_run(state, job, now_ms, until_ms)


def excuses_skip(state: State, job: Job, nominal_ms: int) -> bool:
    """Whether to omit the `overdue` event of a skipped occurrence because of a silent pause."""
    return nominal_ms <= _end_ms(state, job) or excuses_delay(state, job, state.time_ms)


def resume_time_ms(state: State, job: Job) -> int:
    """When the job, its queue or its namespace was last resumed; 0 if none is on record.

    Returns the current time if a pause of any of the three still keeps the job's runs from
    starting.
    """
    if holds.is_holding(state, job.name) or any(gate.paused for gate in _gates(state, job)):
        return state.time_ms
    return max((each.resume_time_ms for each in _records(state, job)), default=0)


def _may_run(state: State, job: Job, now_ms: int, until_ms: int) -> bool:
    """Whether a run of the job may execute by `until_ms`. Pauses that have expired are ignored."""
    if any(gate.paused and not 0 < gate.until_ms <= now_ms for gate in _gates(state, job)):
        return False
    pause = state.pauses.get(job.name)
    is_paused = job.paused and not (pause is not None and 0 < pause.until_ms <= now_ms)
    if is_paused and holds.is_holding(state, job.name):
        return False
    is_due = not is_paused and job.due_time_ms is not None and job.due_time_ms < until_ms
    return is_due or bool(job.template.after) or not state.is_idle(job)


def _end_ms(state: State, job: Job) -> int:
    return max((each.silent_until_ms for each in _records(state, job)), default=0)


def _records(state: State, job: Job) -> list[PauseTimes | ScopeLimits]:
    own = state.pause_times.get(job.name)
    return [*_gates(state, job), *([] if own is None else [own])]


def _gates(state: State, job: Job) -> list[ScopeLimits]:
    scopes = (ScopeKind.QUEUE, job.template.queue), (ScopeKind.NAMESPACE, namespace_of(job.name))
    return [state.gates[scope] for scope in scopes if scope in state.gates]
