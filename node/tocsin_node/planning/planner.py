"""Decides which occurrences are due and which comes next. The leader logs these decisions.

It applies the misfire policy, and settles a job before an edit: it decides the job's outstanding
occurrences under the old definition. The current time is always an argument.
core/rules/kernel/occurrences.py checks the decisions against the state, and applies them.
Jobs with exclusion calendars are planned by exclusions.py. A `calendars` argument holds those of
the job's definition, in order (`State.calendars_of`). `restored_ms` is the time of the latest
restore (core/rules/recovery/restores.py), at which a late run's period ends.
"""

from collections import deque
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import Decision, Plan, ReplanJob, ReplanZones, SettleJob
from tocsin_node.core.jitter import jitter_ms
from tocsin_node.core.job_traits import has_own_plan
from tocsin_node.core.model import (
    SECOND_MS,
    CalendarSpec,
    Job,
    JobSpec,
    Misfire,
    OnExcluded,
    Outcome,
    Schedule,
    ScheduleKind,
    WideKind,
)
from tocsin_node.core.rules.definitions import bulk, zones
from tocsin_node.core.rules.policies import backlog
from tocsin_node.core.rules.recovery import restores
from tocsin_node.core.rules.sharding import halts
from tocsin_node.core.store.ledger import BACKLOG
from tocsin_node.core.store.state import State
from tocsin_node.planning import days
from tocsin_node.planning.exclusions import COUNT_EXACT_MAX, FilteredTimetable, misfire_ends
from tocsin_node.schedule import Timetable, load_zone, moved, needs_anchor

DECISIONS_MAX = 100  # most on-time occurrences per command; the next command continues
SETTLE_MAX = 1_000  # most on-time occurrences that one edit decides, in one log entry

TABLES_KEPT = 10_000  # entries in each cache

Calendars = tuple[CalendarSpec, ...]
Answer = tuple[tuple[Decision, ...], Plan]


class Backlog(Exception):
    """A job has more undecided occurrences than an edit can settle in one log entry.

    Attributes:
        step: the command that decides the oldest ones. Apply it, then plan the edit again.
    """

    def __init__(self, message: str, step: SettleJob) -> None:
        super().__init__(message, step)
        self.step = step

    def __str__(self) -> str:
        return str(self.args[0])


def first(
    name: str, spec: JobSpec, now_ms: int, calendars: Calendars = (), *, anchor_ms: int = 0
) -> tuple[tuple[Decision, ...], Plan]:
    """Plans a new job. It starts strictly after now, but past `at` times run at once."""
    anchor_ms = anchor_ms or now_ms
    plan = plan_after(
        name, spec, anchor_time_ms=anchor_ms, mark_time_ms=now_ms, calendars=calendars
    )
    past_ms = past_times(spec, now_ms)
    if not past_ms:
        return (), plan
    if spec.exclusions:
        return FilteredTimetable(name, spec, now_ms, calendars).past(past_ms, now_ms), plan
    if spec.misfire is Misfire.ALL:
        offset_ms, late_ms = jitter_ms(name, spec.jitter_ms), now_ms - spec.misfire_grace_ms
        return tuple(Decision(each, each + offset_ms, each < late_ms) for each in past_ms), plan
    latest_ms = past_ms[-1]
    decision = Decision(
        occurrence_ms=latest_ms,
        due_time_ms=latest_ms + jitter_ms(name, spec.jitter_ms),
        late=latest_ms + spec.misfire_grace_ms < now_ms,
        behind_from_ms=past_ms[0],
        behind_to_ms=past_ms[max(len(past_ms) - 2, 0)],
        behind_count=len(past_ms) - 1,
    )
    return (decision,), plan


def past_times(spec: JobSpec, now_ms: int) -> list[int]:
    """The `at` times that are already past when a job is created, oldest first."""
    past_ms = [
        schedule.at_time_ms
        for schedule in spec.schedules
        if schedule.kind is ScheduleKind.AT and schedule.at_time_ms <= now_ms
    ]
    return sorted(set(past_ms)) if past_ms else past_ms


def nominal_times(
    spec: JobSpec, *, anchor_time_ms: int, after_ms: int, until_ms: int
) -> Iterator[int]:
    """Every nominal time in (after_ms, until_ms] that a definition names, in order."""
    return _timetable(spec, anchor_time_ms).between(after_ms, until_ms)


def latest_time(spec: JobSpec, *, anchor_time_ms: int, after_ms: int, until_ms: int) -> int | None:
    """The newest nominal time in (after_ms, until_ms] that a definition names."""
    return _timetable(spec, anchor_time_ms).latest_at_or_before(until_ms, after_ms)


def interval_ms(job: Job) -> int | None:
    """The time from a job's next nominal time to the following one, if any. Ignores calendars."""
    schedules, next_ms = job.template.schedules, job.next_time_ms or 0
    if len(schedules) == 1 and not schedules[0].cron:
        return schedules[0].every_ms or None  # This saves building a timetable for each job.
    following_ms = _timetable(job.template, job.anchor_time_ms).next_after(next_ms)
    return None if following_ms is None else following_ms - next_ms


def due(
    job: Job,
    now_ms: int,
    calendars: Calendars = (),
    restored_ms: int = 0,
    most: int = DECISIONS_MAX,
) -> Answer:
    """Decides the nominal times that are due now, oldest first, up to about `most` of them.

    Equal answers are usually the same object, which lets the ticker group a herd of jobs.
    """
    if (kept := known(job, now_ms)) is not None:
        return kept
    if job.template.exclusions:
        table = _filtered_timetable(job, calendars)
        decisions, mark_ms, _ = table.decide(
            job,
            until_ms=table.due_until_ms(job.mark_time_ms, now_ms),
            now_ms=now_ms,
            most=most,
            restored_ms=restored_ms,
        )
        decisions = days.with_day_starts(job.template, decisions)
        return _shared((decisions, table.plan_after(mark_ms)))
    until_ms = now_ms - _offset_ms(job)
    answer = _shared(
        _decide(job, until_ms=until_ms, now_ms=now_ms, most=most, restored_ms=restored_ms)
    )
    _keep(job, answer, now_ms)
    return answer


def known(job: Job, now_ms: int) -> Answer | None:
    """The answer of `due`, if it is cached from a job with the same schedules and next time."""
    spec = job.template
    kept = _answers.get(id(spec.schedules))
    if kept is None or has_own_plan(spec):
        return None
    _, nominal_ms, answer = kept
    if nominal_ms != job.next_time_ms or not 0 <= now_ms - nominal_ms <= spec.misfire_grace_ms:
        return None
    next_ms = answer[1].next_time_ms
    return answer if next_ms is None or now_ms < next_ms else None


def _shared(answer: Answer) -> Answer:
    if len(_equal) >= TABLES_KEPT:
        _equal.clear()
    return _equal.setdefault(answer, answer)


def _keep(job: Job, answer: Answer, now_ms: int) -> None:
    """Caches an on-time answer, if it holds for all jobs with these schedules and next time."""
    decisions, spec = answer[0], job.template
    if len(decisions) != 1 or has_own_plan(spec) or needs_anchor(spec.schedules):
        return
    nominal_ms = decisions[0].occurrence_ms
    if nominal_ms is None or nominal_ms != job.next_time_ms:
        return
    if now_ms <= nominal_ms + spec.misfire_grace_ms:
        if len(_answers) >= TABLES_KEPT:
            _answers.clear()
        _answers[id(spec.schedules)] = spec.schedules, nominal_ms, answer


# By the identity of the schedules, which the entry keeps alive: the nominal time and its answer.
_answers: dict[int, tuple[tuple[Schedule, ...], int, Answer]] = {}
_equal: dict[Answer, Answer] = {}


def settle(
    job: Job, now_ms: int, calendars: Calendars = (), restored_ms: int = 0
) -> tuple[tuple[Decision, ...], Plan]:
    """Decides every nominal time up to now under the current definition, before an edit.

    Times that jitter delays into the future become runs that wait until they are due. The times of
    a pause or a backlog are skipped, because their schedule is being replaced. The new mark is now.

    Raises:
        Backlog: there are more than `SETTLE_MAX`; apply its step first.
    """
    decisions, plan, complete = _settle(job, now_ms, calendars, restored_ms, until_ms=now_ms)
    if not complete:
        step = SettleJob(job.name, job.uid, job.version, job.mark_time_ms, decisions, plan)
        raise Backlog(
            f"{job.name} has a backlog of more than {SETTLE_MAX} occurrences to process first", step
        )
    return decisions, plan_job(job, now_ms, calendars)


def replan(state: State, job: Job, now_ms: int) -> ReplanJob | ReplanZones | None:
    """The next step of the oldest bulk operation that has yet to reach a job; None if none has.

    Nominal times before the operation's planning time are decided under the old rules, even if they
    are due later. If they do not fit into one entry, the step is the first of several. The times of
    a pause or a backlog, and moved times that still wait, follow the new calendar instead.
    """
    change = bulk.holding(state, job)
    if change is None:
        return None
    if change.kind is WideKind.TZDATA:
        after = bulk.calendars_after(state, change, job)
        calendars = state.calendars_of(replace(job.template, calendars=after))
        schedules, plan = by_rules(state, job, state.zones, calendars)
        named = job.name, job.uid, job.version, job.mark_time_ms
        return ReplanZones(change.id, *named, schedules, plan)
    seen = change.id, job.name, job.uid, job.version, job.mark_time_ms
    spec = replace(job.template, calendars=bulk.calendars_after(state, change, job))
    if keeps_mark(state, job):
        plan = _from_mark(job, spec, state.calendars_of(spec), now_ms)
        return ReplanJob(*seen, (), plan, True, spec.calendars)
    until_ms = bulk.settle_until_ms(change, job)
    if state.schema >= schemas.CALENDARS_KEEP_TIMES and has_moved_times(job, until_ms, now_ms):
        decisions, plan = _moved_again(state, replace(job, template=spec), until_ms, now_ms)
        return ReplanJob(*seen, decisions, plan, True, spec.calendars)
    calendars = state.calendars_of(job.template)
    graced = halts.with_grace(state, job, now_ms)
    decisions, plan, settled = _settle(
        graced, now_ms, calendars, restores.time_ms(state), until_ms=until_ms
    )
    if settled:
        plan = plan_job(job, until_ms, state.calendars_of(spec), spec=spec)
    return ReplanJob(*seen, decisions, plan, settled, spec.calendars)


def keeps_mark(state: State, job: Job) -> bool:
    """Whether a calendar's edit leaves a job's waiting times for the new calendar to decide."""
    if state.schema < schemas.CALENDARS_KEEP_TIMES:
        return False
    return job.paused or job.has_backlog


def has_moved_times(job: Job, until_ms: int, now_ms: int) -> bool:
    """Whether a job has undecided times up to `until_ms` that a calendar has moved beyond now."""
    if job.template.on_excluded is not OnExcluded.NEXT or job.paused:
        return False
    if job.next_time_ms is None or job.due_time_ms is None:
        return False
    return job.next_time_ms <= until_ms and job.due_time_ms > now_ms


def _moved_again(state: State, job: Job, until_ms: int, now_ms: int) -> Answer:
    """Fires the moved times that a job's new calendars allow now. The others stay undecided.

    They could not start any earlier, so they are due from the edit on, and none is a misfire.
    """
    calendars = state.calendars_of(job.template)
    table = _filtered_timetable(job, calendars)
    last_ms = min(until_ms, table.due_until_ms(job.mark_time_ms, now_ms))
    patient = replace(job, template=replace(job.template, misfire_grace_ms=now_ms))
    decisions, mark_ms, complete = table.decide(
        patient, until_ms=last_ms, now_ms=now_ms, most=DECISIONS_MAX
    )
    plan = table.plan_after(mark_ms)
    if not complete and backlog.keeps_times(state, job):
        plan = replace(plan, due_time_ms=None)
    due = (replace(each, due_time_ms=max(each.due_time_ms, until_ms)) for each in decisions)
    return tuple(due), plan


def _from_mark(job: Job, spec: JobSpec, calendars: Calendars, now_ms: int) -> Plan:
    """Plans a job under other calendars. Its backlog lasts if any of its times is still due."""
    plan = plan_job(job, job.mark_time_ms, calendars, spec=spec)
    is_due = plan.due_time_ms is not None and plan.due_time_ms <= now_ms
    return replace(plan, due_time_ms=None) if job.has_backlog and is_due else plan


def by_rules(
    state: State, job: Job, rules: Mapping[str, str], calendars: Calendars
) -> tuple[tuple[Schedule, ...], Plan]:
    """A job's schedules and plan under other zone rules, continuing from its mark.

    Args:
        rules: the tzdata release to use for each zone; see core/rules/definitions/zones.py.
        calendars: the job's calendars under these rules.
    """
    mark_ms = job.mark_time_ms
    schedules = tuple(_by_rules(state, one, rules, mark_ms) for one in job.template.schedules)
    plan = plan_job(job, mark_ms, calendars, spec=replace(job.template, schedules=schedules))
    return schedules, plan


def _by_rules(state: State, schedule: Schedule, rules: Mapping[str, str], mark_ms: int) -> Schedule:
    key = zones.zone_of(schedule)
    release = "" if key is None else rules.get(key, "")
    if key is None or release == schedule.rules:
        return schedule
    mark_s = mark_ms // SECOND_MS
    old = schedule.rules or zones.rules_before(state, key, release)
    decided_s, late_s = schedule.decided_s, schedule.late_s
    if schedule.decided_by and schedule.mark_s == mark_s:
        # Nothing was decided since the last tzdata change, so start from the rules before it.
        old, decided_s, late_s = schedule.decided_by, (), ()
    new = load_zone(key, release)
    found = moved(schedule, load_zone(key, old), new, mark_s, decided_s=decided_s, late_s=late_s)
    return replace(
        schedule,
        rules=release,
        decided_s=found.decided_s,
        late_s=found.late_s,
        mark_s=mark_s if found.met else 0,
        decided_by=old if found.met else "",
    )


def _settle(
    job: Job, now_ms: int, calendars: Calendars, restored_ms: int, *, until_ms: int
) -> tuple[tuple[Decision, ...], Plan, bool]:
    """Decides a job's nominal times up to `until_ms`, as many as fit into one log entry.

    Returns the decisions, the next plan under the same definition, and whether all are decided.
    """
    if job.paused or job.used_up or job.has_backlog:
        return _passed_over(job, until_ms), unchanged(job), True
    if job.template.exclusions:
        table = _filtered_timetable(job, calendars)
        decisions, mark_ms, complete = table.decide(
            job, until_ms=until_ms, now_ms=now_ms, most=SETTLE_MAX, restored_ms=restored_ms
        )
        return days.with_day_starts(job.template, decisions), table.plan_after(mark_ms), complete
    decisions, plan = _decide(
        job, until_ms=until_ms, now_ms=now_ms, most=SETTLE_MAX, restored_ms=restored_ms
    )
    return decisions, plan, plan.next_time_ms is None or plan.next_time_ms > until_ms


def resume(
    job: Job, now_ms: int, calendars: Calendars = (), restored_ms: int = 0
) -> tuple[tuple[Decision, ...], Plan]:
    """Applies the misfire policy to the times during a pause, and plans from now on.

    Times that do not fit into one entry are left to the ticker, which continues from the mark.
    """
    if job.used_up:
        return settle(job, now_ms, calendars)
    if job.has_backlog:
        return (), unchanged(job)  # The times of the pause join it.
    running = replace(job, paused=False)
    decisions, plan, complete = _settle(running, now_ms, calendars, restored_ms, until_ms=now_ms)
    if not complete:
        return decisions, plan
    return decisions, plan_job(job, now_ms, calendars)


def unchanged(job: Job) -> Plan:
    """The plan that decides no time."""
    return Plan(job.mark_time_ms, job.next_time_ms, job.due_time_ms)


def due_until_ms(job: Job, time_ms: int, calendars: Calendars) -> int:
    """The instant up to which a job's nominal times were due at `time_ms`."""
    if job.template.exclusions:
        return _filtered_timetable(job, calendars).due_until_ms(job.anchor_time_ms, time_ms)
    return time_ms - _offset_ms(job)


def skip(job: Job, time_ms: int, until_ms: int, reason: str, calendars: Calendars) -> Answer:
    """Skips the times up to `until_ms`, as many as fit into an entry. All were due at `time_ms`."""
    spec = replace(job.template, misfire=Misfire.SKIP, misfire_grace_ms=0)
    skipping = replace(job, template=spec, due_time_ms=job.due_time_ms or job.next_time_ms)
    decisions, plan, _ = _settle(skipping, time_ms + 1, calendars, 0, until_ms=until_ms)
    if job.has_backlog:
        plan = replace(plan, due_time_ms=None)
    skipped = (
        replace(each, behind_outcome=Outcome.SKIPPED, behind_reason=each.behind_reason or reason)
        for each in decisions
    )
    return tuple(skipped), plan


def plan_job(job: Job, mark_ms: int, calendars: Calendars, *, spec: JobSpec | None = None) -> Plan:
    """`plan_after` for a stored job, with its own definition unless `spec` replaces it."""
    spec, anchor_ms = spec or job.template, job.anchor_time_ms
    return plan_after(
        job.name, spec, anchor_time_ms=anchor_ms, mark_time_ms=mark_ms, calendars=calendars
    )


def plan_after(
    name: str,
    spec: JobSpec,
    *,
    anchor_time_ms: int,
    mark_time_ms: int,
    calendars: Calendars = (),
) -> Plan:
    """The first nominal time strictly after a mark that is to run, and when it is due."""
    if spec.exclusions:
        return FilteredTimetable(name, spec, anchor_time_ms, calendars).plan_after(mark_time_ms)
    next_ms = _timetable(spec, anchor_time_ms).next_after(mark_time_ms)
    if next_ms is None:
        return Plan(mark_time_ms, None, None)
    return Plan(mark_time_ms, next_ms, next_ms + jitter_ms(name, spec.jitter_ms))


def needs_zones(spec: JobSpec) -> bool:
    """Whether planning a job may need the time zone database, for a schedule or a calendar."""
    for schedule in spec.schedules:
        if schedule.kind is ScheduleKind.CRON and schedule.time_zone not in zones.FIXED:
            return True
    return bool(spec.exclusions)


def _decide(
    job: Job, *, until_ms: int, now_ms: int, most: int, restored_ms: int
) -> tuple[tuple[Decision, ...], Plan]:
    """Applies the misfire policy to late times, then decides each on-time occurrence.

    Args:
        until_ms: the last nominal time to decide.
        most: stop after this many decisions; the next command continues.
    """
    table = _timetable(job.template, job.anchor_time_ms)
    offset_ms = _offset_ms(job)
    late_until_ms = min(until_ms, now_ms - job.template.misfire_grace_ms - offset_ms - 1)
    decisions: list[Decision] = []
    mark_ms, next_ms = job.mark_time_ms, job.next_time_ms
    for end_ms in misfire_ends(job.template, late_until_ms, restored_ms):
        if next_ms is not None and next_ms <= end_ms:
            rest = replace(job, mark_time_ms=mark_ms, next_time_ms=next_ms)
            late, mark_ms = _misfired(rest, table, end_ms, most)
            decisions += late
            next_ms = table.next_after(mark_ms)
    while next_ms is not None and next_ms <= until_ms:
        if len(decisions) >= most:
            break
        decisions.append(Decision(next_ms, next_ms + offset_ms, next_ms in table.late_ms))
        mark_ms, next_ms = next_ms, table.next_after(next_ms)
    due_ms = None if next_ms is None else next_ms + offset_ms
    return days.with_day_starts(job.template, tuple(decisions)), Plan(mark_ms, next_ms, due_ms)


def _misfired(job: Job, table: Timetable, until_ms: int, most: int) -> tuple[list[Decision], int]:
    """Applies the misfire policy up to `until_ms`. Returns the decisions and the new mark.

    Args:
        most: the most occurrences to run. The next command decides any others.
    """
    first_ms = job.next_time_ms
    last_ms = table.latest_at_or_before(until_ms, job.mark_time_ms)
    assert first_ms is not None, f"{job.name}: nothing is due"
    assert last_ms is not None, f"{job.name}: its next time is not in its timetable"
    offset_ms = _offset_ms(job)
    if job.template.misfire is Misfire.SKIP:
        missed = _behind(table, job.mark_time_ms, first_ms, last_ms, Outcome.MISSED)
        return [missed], last_ms
    kept = [last_ms]
    if job.template.misfire is Misfire.ALL:
        kept = newest_times(table, job.mark_time_ms, until_ms, job.template.catchup_limit)
        kept = kept[:most]
        last_ms = kept[-1]
    decisions = [Decision(time_ms, time_ms + offset_ms, late=True) for time_ms in kept]
    if kept[0] > first_ms:
        all_kept = job.template.misfire is Misfire.ALL
        outcome = Outcome.MISSED if all_kept else Outcome.COALESCED
        older_ms = table.latest_at_or_before(kept[0] - 1, job.mark_time_ms)
        assert older_ms is not None, f"{job.name}: nothing before {kept[0]}"
        behind = _behind(table, job.mark_time_ms, first_ms, older_ms, outcome)
        decisions[0] = Decision(
            kept[0],
            kept[0] + offset_ms,
            late=True,
            behind_from_ms=behind.behind_from_ms,
            behind_to_ms=behind.behind_to_ms,
            behind_count=behind.behind_count,
            behind_outcome=outcome,
        )
    return decisions, last_ms


def newest_times(table: Timetable, after_ms: int, until_ms: int, most: int) -> list[int]:
    """The newest `most` nominal times in (after_ms, until_ms], oldest first.

    It makes a few passes over about `most` times, however long the period is.
    """
    span_ms = most * SECOND_MS
    few_ms, from_ms = until_ms, max(after_ms, until_ms - span_ms)
    while from_ms > after_ms and table.count_between(from_ms, until_ms, most)[0] < most:
        span_ms *= 2
        few_ms, from_ms = from_ms, max(after_ms, until_ms - span_ms)
    # The window may have reached a much denser part of the schedule, so narrow it by bisection.
    while few_ms - from_ms > SECOND_MS and not table.count_between(from_ms, until_ms, 4 * most)[1]:
        middle_ms = (from_ms + few_ms) // 2
        if table.count_between(middle_ms, until_ms, most)[0] < most:
            few_ms = middle_ms
        else:
            from_ms = middle_ms
    return list(deque(table.between(from_ms, until_ms), maxlen=most))


def _passed_over(job: Job, now_ms: int) -> tuple[Decision, ...]:
    """Records as skipped the times that a pause, a backlog or `max_runs` has kept back."""
    table = _timetable(job.template, job.anchor_time_ms)
    last_ms = table.latest_at_or_before(now_ms, job.mark_time_ms)
    if last_ms is None:
        return ()
    first_ms = table.next_after(job.mark_time_ms)
    assert first_ms is not None, f"{job.name}: a last time without a first"
    reason = "max_runs" if job.used_up else "" if job.paused else BACKLOG
    skipped = _behind(table, job.mark_time_ms, first_ms, last_ms, Outcome.SKIPPED, reason=reason)
    return (skipped,)


def _behind(
    table: Timetable,
    mark_ms: int,
    first_ms: int,
    last_ms: int,
    outcome: Outcome,
    *,
    reason: str = "",
) -> Decision:
    count, _ = table.count_between(mark_ms, last_ms, COUNT_EXACT_MAX)
    return Decision(
        None,
        behind_from_ms=first_ms,
        behind_to_ms=last_ms,
        behind_count=count,
        behind_outcome=outcome,
        behind_reason=reason,
    )


def _filtered_timetable(job: Job, calendars: Calendars) -> FilteredTimetable:
    return FilteredTimetable(job.name, job.template, job.anchor_time_ms, calendars)


def _timetable(spec: JobSpec, anchor_time_ms: int) -> Timetable:
    """The timetable of a definition, cached because most jobs share their schedules.

    The cache is keyed by id(), and keeps the definition alive so that the id is not reused.
    """
    kept = _tables.get(id(spec.schedules))
    if kept is not None and kept[2] in (None, anchor_time_ms):
        return kept[1]
    table = Timetable.build(spec.schedules, anchor_time_ms=anchor_time_ms)
    if len(_tables) >= TABLES_KEPT:
        _tables.clear()
    anchor_ms = anchor_time_ms if needs_anchor(spec.schedules) else None
    _tables[id(spec.schedules)] = spec, table, anchor_ms
    return table


_tables: dict[int, tuple[JobSpec, Timetable, int | None]] = {}


def _offset_ms(job: Job) -> int:
    return jitter_ms(job.name, job.template.jitter_ms)
