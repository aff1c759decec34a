"""What a write does about `at` times that have passed and cannot run.

They are refused, except in a rollback, whose definition was valid when it was first stored.
"""

from collections.abc import Iterator
from contextlib import suppress

from tocsin_node.admission import refuse_field
from tocsin_node.core.jitter import jitter_ms
from tocsin_node.core.model import Job, JobSpec, ScheduleKind, utc_name
from tocsin_node.core.rules.by_request.edits import is_rolling_back
from tocsin_node.core.store.state import State
from tocsin_node.planning import deletions, surplus, windows
from tocsin_node.planning.needs import time_text
from tocsin_node.schedule import BadSchedule


def refuse_added(state: State, job: Job, spec: JobSpec, now_ms: int) -> None:
    """Rejects an edit that adds an `at` time in the past.

    That time would never run, because an edited schedule applies only from the time of the edit.
    """
    if is_rolling_back(state, job.name):
        return
    for number, time_ms in _added(job, spec, now_ms):
        raise refuse_field(
            f"job.schedules[{number}].at",
            utc_name(time_ms),
            "a time in the future when a job is changed; trigger it to run it now",
        )


def refuse_missed_deadlines(state: State, name: str, spec: JobSpec, now_ms: int) -> None:
    """Rejects a new job's `at` time that has missed its start deadline. Others run at once."""
    if spec.start_deadline_ms is None or is_rolling_back(state, name):
        return
    for number, time_ms in _missed(state, name, spec, now_ms):
        late_s = (now_ms - time_ms - jitter_ms(name, spec.jitter_ms)) // 1_000
        raise refuse_field(
            f"job.schedules[{number}].at",
            f"{utc_name(time_ms)}, {late_s} s ago",
            f"a time at most start_deadline ({spec.start_deadline_ms // 1_000} s) in the "
            "past; an older run could never start",
        )


def warnings(state: State, name: str, spec: JobSpec, now_ms: int) -> Iterator[str]:
    """Names each time that passes only in a rollback, unless the job has already had it."""
    if not is_rolling_back(state, name):
        return
    job = state.job(name)
    times = _missed(state, name, spec, now_ms) if job is None else _added(job, spec, now_ms)
    for _, time_ms in times:
        with suppress(BadSchedule):
            if job is not None and windows.decided_before(state, job, time_ms) == time_ms:
                continue
        if job is not None and _is_reconciled(state, job, spec, now_ms):
            continue
        time = time_text(time_ms)
        yield (
            f"its time {time} has passed, and will not run; if that work is not done, run this "
            f"after you resume: tocsin job backfill {name} --from {time} --to {time} --again"
        )


def _is_reconciled(state: State, job: Job, spec: JobSpec, now_ms: int) -> bool:
    """Whether `job reconcile` decides the time, which a backfill could then run twice."""
    return surplus.Surplus(state, job, spec, now_ms=now_ms).is_return


def _added(job: Job, spec: JobSpec, now_ms: int) -> Iterator[tuple[int, int]]:
    """The position and time of each past `at` schedule that the stored job lacks."""
    known = {each.at_time_ms for each in job.template.schedules}
    for number, each in enumerate(spec.schedules):
        is_past = each.kind is ScheduleKind.AT and each.at_time_ms <= now_ms
        if is_past and each.at_time_ms not in known:
            yield number, each.at_time_ms


def _missed(state: State, name: str, spec: JobSpec, now_ms: int) -> Iterator[tuple[int, int]]:
    """The position and time of each `at` schedule of a new job that is too late to start."""
    if spec.start_deadline_ms is None:
        return
    allowed_ms = jitter_ms(name, spec.jitter_ms) + spec.start_deadline_ms
    for number, each in enumerate(deletions.undecided(state, name, spec).schedules):
        if each.kind is ScheduleKind.AT and each.at_time_ms + allowed_ms < now_ms:
            yield number, each.at_time_ms
