"""Builds the notes that tell users which scheduled times a calendar skips or moves."""

from collections.abc import Sequence
from dataclasses import dataclass

from tocsin_node.core.model import (
    SECOND_MS,
    CalendarSpec,
    Job,
    JobSpec,
    OnExcluded,
    Schedule,
    utc_name,
)
from tocsin_node.core.rules.definitions import bulk
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner
from tocsin_node.schedule import exclusion_of, load_zone, local_text

FAR_MS = 600 * 366 * 24 * 3_600 * SECOND_MS  # a time far in the future, used as "no end"


@dataclass(frozen=True, slots=True)
class Excluded:
    """What happens to a scheduled time that a calendar excludes."""

    note: str
    moved_to_ms: int | None  # when the run happens instead; None if the time is skipped


def note_of(state: State, job: Job) -> str:
    """Returns a note on why a job will not fire on schedule, or "" if there is nothing to note.

    Either its calendars exclude its next times, or a bulk operation, such as a calendar edit, has
    yet to recompute its next time.
    """
    change = bulk.holding(state, job) if state.wide_active else None
    if change is not None:
        return (
            f"waiting for the change of {change.kind} {change.subject}, which has reached "
            f"{change.done} of {change.total} jobs"
        )
    spec = job.template
    if job.paused or job.used_up or not (spec.schedules and spec.exclusions):
        return ""
    if job.next_time_ms is None:
        if not _has_time_after(job, max(job.mark_time_ms, state.time_ms)):
            return ""
        return "no scheduled times remain: the job's calendars exclude all future times"
    found = excluded(
        job.template.exclusions, state.calendars_of(job.template), job, job.next_time_ms
    )
    if found is None:
        return ""
    if found.moved_to_ms is None:
        return f"all scheduled times that were checked are excluded: {found.note}"
    return f"the next run is moved: {found.note}"


def is_stopped(state: State, job: Job) -> bool:
    """Whether a job's calendars leave its schedule no time that the planner can find."""
    spec = job.template
    if job.paused or job.used_up or not (spec.schedules and spec.exclusions):
        return False
    if bulk.holding(state, job) is not None:
        return False
    mark_ms = max(job.mark_time_ms, state.time_ms)
    return _leave_no_time(state.calendars_of(spec), job, job.next_time_ms, mark_ms)


def would_stop(calendars: tuple[CalendarSpec, ...], job: Job, now_ms: int) -> bool:
    """Whether these calendars, in place of a job's own, would leave it no time."""
    next_ms = planner.plan_job(job, now_ms, calendars).next_time_ms
    return _leave_no_time(calendars, job, next_ms, now_ms)


def _leave_no_time(
    calendars: Sequence[CalendarSpec], job: Job, next_ms: int | None, mark_ms: int
) -> bool:
    """A planner that finds no allowed time gives the excluded one at which its search ended."""
    if next_ms is None:
        return _has_time_after(job, mark_ms)
    found = excluded(job.template.exclusions, calendars, job, next_ms)
    return found is not None and found.moved_to_ms is None


def _has_time_after(job: Job, after_ms: int) -> bool:
    times = planner.nominal_times(
        job.template, anchor_time_ms=job.anchor_time_ms, after_ms=after_ms, until_ms=FAR_MS
    )
    return next(times, None) is not None


def excluded(
    names: Sequence[str],
    calendars: Sequence[CalendarSpec],
    job: Job | OnExcluded,
    time_ms: int,
) -> Excluded | None:
    """How a job's calendars affect one nominal time; None if they do not exclude it.

    Args:
        names: the names of `calendars`, in the same order.
        job: the job, or just its `on_excluded` policy.
    """
    if not calendars:
        return None
    exclusion, time_s = exclusion_of(calendars), time_ms // SECOND_MS
    if not exclusion.excluded(time_s):
        return None
    reasons = "; ".join(f"{names[number]} ({rule})" for number, rule in exclusion.why(time_s))
    policy = job.template.on_excluded if isinstance(job, Job) else job
    if policy is OnExcluded.SKIP:
        return Excluded(f"excluded by {reasons}: skipped", None)
    allowed_s = exclusion.next_allowed(time_s)
    if allowed_s is None:
        return Excluded(f"excluded by {reasons}: skipped, because no later time is allowed", None)
    zone = load_zone(calendars[exclusion.why(time_s)[0][0]].time_zone)
    shown = local_text(zone, allowed_s)
    return Excluded(f"excluded by {reasons}: moved to {shown}", allowed_s * SECOND_MS)


def all_excluded_warning(
    schedules: Sequence[Schedule],
    *,
    anchor_ms: int,
    names: Sequence[str],
    calendars: Sequence[CalendarSpec],
    policy: OnExcluded,
    after_ms: int,
) -> str:
    """Returns the warning for a preview in which calendars skip every time shown.

    The warning names the next allowed time, if one is found.
    """
    spec = JobSpec(
        "preview", schedules=tuple(schedules), exclusions=tuple(names), on_excluded=policy
    )
    plan = planner.plan_after(
        "default/preview",
        spec,
        anchor_time_ms=anchor_ms,
        mark_time_ms=after_ms,
        calendars=tuple(calendars),
    )
    if plan.next_time_ms is None:
        return "no scheduled times remain: the calendars exclude all future times"
    shown = utc_name(plan.next_time_ms)
    if excluded(names, calendars, policy, plan.next_time_ms) is not None:
        return f"all times shown are excluded, and so are those up to {shown} at least"
    return f"all times shown are excluded; the next allowed time is {shown}"
