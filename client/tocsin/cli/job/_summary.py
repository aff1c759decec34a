"""Short descriptions of when a job runs."""

from collections.abc import Sequence

from tocsin._specs.times import shown_duration, shown_instant
from tocsin.cli._values import shown_pause
from tocsin.schedule import Cron, Every, Schedule
from tocsin.types import (
    After,
    Job,
)


def summary(job: Job) -> str:
    """A one-line summary of a job: its schedules and its next time."""
    if job.paused:
        return shown_pause(job) + (f" ({job.pause_note})" if job.pause_note else "")
    if job.fixed_delay:
        return f"{shown_starts(job)}, {'next ' * (not job.finished)}{shown_next(job)}"
    if not job.schedules and job.after:
        return f"runs after {', '.join(shown_after(after) for after in job.after)}"
    if not job.schedules:
        return "runs when triggered" if job.notify is None else "runs for each event"
    if job.finished and job.exclusion_note:
        return f"{shown_schedules(job.schedules)}; {job.exclusion_note}"
    if job.finished:
        return f"{shown_schedules(job.schedules)}, finished{_still_active(job)}"
    following = f", next {shown_instant(job.next_fire_time)}" if job.next_fire_time else ""
    return shown_schedules(job.schedules) + following


def shown_next(job: Job) -> str:
    if job.paused:
        return shown_pause(job) + (f": {job.pause_note}" if job.pause_note else "")
    if job.fixed_delay and not (job.finished or job.next_fire_time):
        return "after the current run"
    if not job.finished:
        return shown_instant(job.next_fire_time)
    return "finished" + _still_active(job)


def _still_active(job: Job) -> str:
    """The suffix to `finished` for a job that still has active runs."""
    count = job.active_run_count
    return f", {count} run{'' if count == 1 else 's'} still active" if count else ""


def shown_after(after: After | str) -> str:
    return after if isinstance(after, str) else f"{after.job}, {after.condition.lower()}"


def shown_starts(job: Job) -> str:
    """What starts the job's runs: schedules, other jobs, events, or only a trigger."""
    starts = [shown_schedule(schedule) for schedule in job.schedules]
    if job.fixed_delay:
        starts.append(f"fixed delay {shown_duration(job.fixed_delay)}")
    if job.after:
        starts.append(f"after {', '.join(a if isinstance(a, str) else a.job for a in job.after)}")
    if job.needs:
        starts.append(f"needs {', '.join(n if isinstance(n, str) else n.job for n in job.needs)}")
    if job.notify is not None:
        starts.append("on events")
    return "; ".join(starts) or "manual"


def shown_schedules(schedules: Sequence[Schedule]) -> str:
    return "; ".join(shown_schedule(schedule) for schedule in schedules) or "manual"


def shown_schedule(schedule: Schedule) -> str:
    """A schedule in a few words: `30 2 * * * Europe/Berlin`, `every 5s`, `at 2026-...Z`."""
    if isinstance(schedule, Cron):
        return f"{schedule.expr} {schedule.time_zone or 'UTC'}"
    if isinstance(schedule, Every):
        return f"every {shown_duration(schedule.interval)}"
    return f"at {shown_instant(schedule.time)}"


def shown_labels(job: Job) -> str:
    return " ".join(f"{key}={value}" for key, value in sorted(job.labels.items())) or "-"
