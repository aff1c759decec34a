"""Explains why one nominal time ran or did not, as a list of steps in log order.

The steps come from the job's versions, its ledger, the run with its attempts and rejected reports,
the Raft terms and the time zone database. Missing history is reported, never guessed.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from tocsin_node.core.cluster_records import Term
from tocsin_node.core.jitter import jitter_ms
from tocsin_node.core.model import (
    FINAL_STATES,
    SECOND_MS,
    Attempt,
    AttemptOutcome,
    CalendarSpec,
    Job,
    JobSpec,
    OnExcluded,
    Outcome,
    Range,
    Run,
    RunState,
    Schedule,
    ScheduleKind,
    Span,
    utc_name,
)
from tocsin_node.core.rules.fan_out.children import progress
from tocsin_node.core.rules.pipelines.backfill import REASON
from tocsin_node.core.rules.sharding import halts
from tocsin_node.core.store.ledger import EXCLUDED, HANDLED
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner
from tocsin_node.planning.audit import JobHistory, copy_history, span_of
from tocsin_node.planning.exclusions import COUNT_EXACT_MAX
from tocsin_node.planning.timeline import TimeState
from tocsin_node.schedule import describe, exclusion_of, load_zone, preview

NEIGHBOUR_MS_MAX = 400 * 24 * 3_600 * SECOND_MS  # search range for the previous occurrence

_OUTCOME_WORDS = {
    Outcome.RUN: "a run was created for this time",
    Outcome.MISSED: "missed: it was noticed too late, and the job skips late times (misfire: skip)",
}
_SKIP_WORDS = {
    "overlap": "skipped: another run of the job was active, and its overlap policy is to skip",
    "deadline": "skipped: its start deadline passed before a worker had a free slot",
    "pause": "skipped: the job was paused, and then got a new schedule or was resumed with --skip",
    "backlog": "skipped: the job's schedule changed while this time waited for earlier runs",
    "deleted": "skipped: a deploy had removed the job",
    HANDLED: "skipped: it was handled before a restore, according to cluster resume --skip-until",
    EXCLUDED: "skipped: a calendar of the job excludes it",
}
_ATTEMPT_WORDS = {
    AttemptOutcome.SUCCEEDED: "succeeded",
    AttemptOutcome.FAILED: "failed",
    AttemptOutcome.SNOOZED: "snoozed",
    AttemptOutcome.LEASE_EXPIRED: "ended because its lease expired without a heartbeat",
    AttemptOutcome.RELEASED: "was released before it started",
    AttemptOutcome.CANCELLED: "was stopped because the run was cancelled",
}


@dataclass(frozen=True, slots=True)
class Step:
    """One step of an explanation.

    Attributes:
        index: the log index of the entry that caused it; 0 if no entry did.
        time_ms: its cluster time in UTC milliseconds, if known.
        kind: version, clock-change, exclusion, decision, term, run, grant, attempt, refused, end,
            wait, none.
        token: the fencing token, if the step concerns a lease.
        error, error_kind: an attempt's stored error. The API appends it to `text` for operators.
    """

    kind: str
    text: str
    index: int = 0
    time_ms: int | None = None
    token: int = 0
    error: str = ""
    error_kind: str = ""


@dataclass(frozen=True, slots=True)
class Story:
    """The explanation of one instant.

    Attributes:
        nominal_ms: the nominal time that is explained; None if the instant is not one.
        outcome: its outcome in the ledger; None if there is none yet.
        run: name of the run that executes or covers it, or "".
        result: see `ResultReader.at`.
    """

    time_ms: int
    nominal_ms: int | None
    outcome: Outcome | None
    run: str
    steps: tuple[Step, ...]
    result: RunState | None = None
    run_evicted: bool = False


def instants_of(job: Job, local: datetime) -> tuple[list[int], Step | None]:
    """Converts a local time in the job's zone to UTC milliseconds, with a note on any DST change.

    Args:
        local: naive, whole seconds. The zone is that of the job's first cron schedule, else UTC.

    Returns:
        Two instants for a local time that occurs twice, and otherwise one. For a local time that is
        skipped, that is the instant of the jump.
    """
    key = _zone_key(job)
    zone = load_zone(key, _zone_rules(job))
    wall_s = int(local.replace(tzinfo=UTC).timestamp())
    found = sorted(
        {
            wall_s - offset_s
            for offset_s in (zone.offset_s(wall_s - 86_400), zone.offset_s(wall_s + 86_400))
            if zone.offset_s(wall_s - offset_s) == offset_s
        }
    )
    shown = f"{local:%Y-%m-%d %H:%M:%S}"
    if len(found) == 2:
        note = f"in {key}, {shown} occurs twice because the clock is set back"
        return [each * SECOND_MS for each in found], Step("clock-change", note)
    if found:
        return [found[0] * SECOND_MS], None
    segment = zone.segment_at(wall_s - zone.offset_s(wall_s - 86_400))
    note = (
        f"in {key}, {shown} does not exist because the clock jumps forward to "
        f"{zone.local(segment.start_time_s):%H:%M:%S}; explaining that time instead"
    )
    return [segment.start_time_s * SECOND_MS], Step("clock-change", note)


def explain(
    state: State,
    name: str,
    time_ms: int,
    *,
    now_ms: int,
    waits_for: Callable[[Run], str] = lambda run: "",
) -> Story:
    """Explains what happened to one instant of a job's schedule, and why.

    Args:
        name: an existing job.
        now_ms: cluster time, which separates future times from overdue ones.
        waits_for: returns why a run waits, from the leader's memory.
    """
    history = copy_history(state, name)
    job = history.job
    if time_ms <= history.floor_ms:
        text = (
            f"the ledger of {name} begins after {_utc(history.floor_ms)}; earlier history is no "
            "longer kept"
        )
        if time_ms < job.create_time_ms:
            text = f"{name} was created at {_utc(job.create_time_ms)}, after the requested time"
        return Story(time_ms, None, None, "", (Step("none", text, job.uid),))
    if time_ms > job.mark_time_ms:
        if (failure := state.alerts.unplannable.get(name)) is not None:
            step = Step("wait", failure.message, time_ms=failure.time_ms)
            return Story(time_ms, None, None, "", (step,))
        return _undecided(job, state.calendars_of(job.spec), time_ms, now_ms)
    span = span_of(history, time_ms)
    assert span is not None, f"{name}: no version governs {time_ms}, between its floor and its mark"
    steps = [_version_step(history, span)]
    found = state.ledger[name].range_at(time_ms)
    if not _is_nominal(history, span, time_ms):
        steps += _no_occurrence(history, span, time_ms)
        return Story(time_ms, None, None, "", tuple(steps))
    steps += _clock_changes(history, span, time_ms)
    steps += _exclusions(job, history.specs[span.version], history.calendars[span.version], time_ms)
    if found is None:
        text = "the ledger is missing this time; run tocsin job audit to check for other faults"
        return Story(time_ms, time_ms, None, "", (*steps, Step("none", text)))
    run_name = _run_of(state, job, found, time_ms)
    run = state.runs.get(run_name)
    steps.append(_decision_step(found, time_ms, run))
    if run is not None:
        steps = sorted([*steps, *_run_steps(state, run, waits_for)], key=lambda step: step.index)
    result = ResultReader(state, job).at(time_ms)
    steps += _result_steps(run_name, run, result)
    evicted = bool(run_name) and run is None
    return Story(time_ms, time_ms, found.outcome, run_name, tuple(steps), result, evicted)


def explain_backfilled(state: State, each: TimeState, waits_for: Callable[[Run], str]) -> Story:
    """Explains a time that a backfill ran although the ledger lacks it."""
    text = f"{_utc(each.time_ms)}: a backfill ran this time, which is not in the job's ledger"
    if (run := each.run) is None:
        end = f"its run is no longer kept; it ended as {each.result}"
        steps = [Step("decision", text), Step("end", end)]
    else:
        steps = [Step("decision", text, run.create_index, run.create_time_ms)]
        steps += _run_steps(state, run, waits_for)
        steps.sort(key=lambda step: step.index)
    name = run.name if run else ""
    return Story(each.time_ms, each.time_ms, Outcome.RUN, name, tuple(steps), each.result)


# -- the definition in effect ----------------------------------------------------------------------


def _version_step(history: JobHistory, span: Span) -> Step:
    spec = history.specs[span.version]
    what = "; ".join(describe(schedule) for schedule in spec.schedules) or "no schedule"
    made = "creation" if span.version == history.job.uid else "change"
    text = f"version {span.version} of the job was in effect (job {made}): {what}"
    return Step("version", text, span.version)


def _is_nominal(history: JobHistory, span: Span, time_ms: int) -> bool:
    spec = history.specs[span.version]
    if span.version == history.job.uid and time_ms <= span.from_ms:
        return time_ms in planner.past_times(spec, span.from_ms)
    times = planner.nominal_times(
        spec,
        anchor_time_ms=history.job.anchor_time_ms,
        after_ms=time_ms - SECOND_MS,
        until_ms=time_ms,
    )
    return next(times, None) == time_ms


def _no_occurrence(history: JobHistory, span: Span, time_ms: int) -> Iterator[Step]:
    """Steps for an instant that is not on the schedule: the nearest times and any DST change."""
    spec, anchor_ms = history.specs[span.version], history.job.anchor_time_ms
    shown = _utc(time_ms)
    yield Step("none", f"{shown} is not a nominal time of that version, so no run was due")
    nearest: list[str] = []
    for schedule in spec.schedules:
        fires = preview(schedule, time_ms, 1, anchor_ms)
        before_ms = planner.latest_time(
            spec,
            anchor_time_ms=anchor_ms,
            after_ms=max(0, time_ms - NEIGHBOUR_MS_MAX),
            until_ms=time_ms,
        )
        if before_ms is not None:
            yield from _notes(schedule, before_ms - SECOND_MS, before_ms, anchor_ms)
            nearest.append(_utc(before_ms))
        if fires:
            yield from _notes(schedule, time_ms, fires[0].time_ms, anchor_ms)
            nearest.append(f"{_utc(fires[0].time_ms)} ({fires[0].local_time})")
    if nearest:
        yield Step("none", f"the nearest scheduled times are {', '.join(dict.fromkeys(nearest))}")


def _clock_changes(history: JobHistory, span: Span, time_ms: int) -> Iterator[Step]:
    for schedule in history.specs[span.version].schedules:
        yield from _notes(schedule, time_ms - SECOND_MS, time_ms, history.job.anchor_time_ms)


def _exclusions(
    job: Job, spec: JobSpec, calendars: Sequence[CalendarSpec], time_ms: int
) -> Iterator[Step]:
    """Which calendars exclude a nominal time, and when it is due instead, if at all."""
    if not calendars:
        return
    exclusion, time_s = exclusion_of(calendars), time_ms // SECOND_MS
    for number, rule in exclusion.why(time_s):
        name, version = spec.exclusions[number], spec.calendars[number]
        yield Step("exclusion", f"calendar {name} excludes it ({rule}), as of this index", version)
    if spec.on_excluded is OnExcluded.NEXT and exclusion.excluded(time_s):
        allowed_s = exclusion.next_allowed(time_s)
        moved = "there is none" if allowed_s is None else _utc(allowed_s * SECOND_MS)
        yield Step(
            "exclusion", f"{job.name} moves excluded times to the next allowed time: {moved}"
        )


def _notes(schedule: Schedule, after_ms: int, time_ms: int, anchor_ms: int) -> Iterator[Step]:
    for fire in preview(schedule, after_ms, 1, anchor_ms):
        if fire.time_ms == time_ms and fire.dst_note:
            yield Step("clock-change", f"{fire.local_time}: {fire.dst_note}")


def _undecided(job: Job, calendars: Sequence[CalendarSpec], time_ms: int, now_ms: int) -> Story:
    """Explains an instant after the job's mark, which has not been decided yet."""
    if job.paused:
        note = f" ({job.pause_note})" if job.pause_note else ""
        text = (
            f"the job is paused{note}, so times after {_utc(job.mark_time_ms)} are not "
            "processed; after a resume they count as late, and its misfire setting applies"
        )
        return Story(time_ms, None, None, "", (Step("wait", text, job.version),))
    spec = job.spec
    nominal = next(
        planner.nominal_times(
            spec,
            anchor_time_ms=job.anchor_time_ms,
            after_ms=time_ms - SECOND_MS,
            until_ms=time_ms,
        ),
        None,
    )
    if nominal != time_ms:
        text = (
            f"{_utc(time_ms)} has not been processed yet and is not a nominal time of the current "
            "version"
        )
        return Story(time_ms, None, None, "", (Step("none", text, job.version),))
    excluded = tuple(_exclusions(job, spec, calendars, time_ms))
    if excluded and spec.on_excluded is OnExcluded.SKIP:
        text = "it will be recorded as skipped when the next scheduled time is processed"
        return Story(time_ms, time_ms, None, "", (*excluded, Step("wait", text, job.version)))
    due_ms = time_ms + jitter_ms(job.name, spec.jitter_ms)
    if excluded:
        allowed_s = exclusion_of(calendars).next_allowed(time_ms // SECOND_MS)
        if allowed_s is None:
            return Story(time_ms, time_ms, None, "", excluded)
        due_ms += allowed_s * SECOND_MS - time_ms
    when = "is due and about to be processed" if due_ms <= now_ms else f"is due at {_utc(due_ms)}"
    steps = (*excluded, Step("wait", f"the run {when}", job.version))
    return Story(time_ms, time_ms, None, "", steps)


# -- the decision ----------------------------------------------------------------------------------


def _run_of(state: State, job: Job, found: Range, time_ms: int) -> str:
    own = f"{job.name}/{utc_name(time_ms)}"
    if found.outcome is Outcome.RUN or (found.outcome is Outcome.SKIPPED and own in state.runs):
        return own  # a skipped occurrence has a run if it missed its start deadline
    return found.run


def _decision_step(found: Range, time_ms: int, run: Run | None) -> Step:
    own = found.outcome is Outcome.RUN
    if found.outcome is Outcome.COALESCED:
        words = f"merged into run {found.run}"
    elif found.outcome is Outcome.SKIPPED:
        words = _SKIP_WORDS.get(found.reason, f"skipped: {found.reason}")
    elif own and found.reason == REASON:
        words = "originally missed or skipped, then run by a backfill"
    else:
        words = _OUTCOME_WORDS[found.outcome]
    if own and run is not None:
        return Step("decision", f"{_utc(time_ms)}: {words}", run.create_index, run.create_time_ms)
    # A ledger range records only the log index of its newest occurrence.
    exact = found.to_ms == time_ms
    text = f"{_utc(time_ms)}: {words}" + ("" if exact else ", at or before this log index")
    return Step("decision", text, found.index)


# -- the run ---------------------------------------------------------------------------------------


def _run_steps(state: State, run: Run, waits_for: Callable[[Run], str]) -> Iterator[Step]:
    over = run.state in FINAL_STATES
    made = f"run {run.name} was created, ready to start at {_utc(run.ready_time_ms)}"
    if run.attempt_count or run.last_token:
        made = f"run {run.name} was created, due at {_utc(run.due_time_ms)}"
    if run.covers_count > 1:
        least = "at least " if run.covers_count >= COUNT_EXACT_MAX else ""
        made += f"; it covers {least}{run.covers_count} nominal times"
    yield Step("run", made, run.create_index, run.create_time_ms)
    for attempt in run.attempts:
        yield from _attempt_steps(attempt)
    for report in run.refused:
        text = f"a report with token {report.token} was rejected because its lease had ended"
        yield Step("refused", text, report.index, report.time_ms, report.token)
    if run.lease is not None:
        text = f"granted to worker {run.lease.worker_id} as attempt {run.lease.attempt}; running"
        yield Step("grant", text, run.lease.token, run.lease.grant_time_ms, run.lease.token)
    elif run.state is RunState.LEASED and run.stage.family is not None:
        yield Step(
            "wait", f"its children are running: {progress(run, run.stage.family)}", run.revision
        )
    elif over:
        yield _end_step(run)
    else:
        state_words = (
            "is waiting for its next attempt" if run.state is RunState.RETRY_WAIT else "is waiting"
        )
        why = waits_for(run) or run.reason
        yield Step("wait", f"the run {state_words}" + (f": {why}" if why else ""), run.revision)
    moved_ms = halts.last_end_ms(state, run.job)  # earlier terms of this shard are irrelevant
    for step in _terms(state, run.create_index, run.end_index if over else state.index):
        if run.create_time_ms >= moved_ms or (step.time_ms or 0) >= moved_ms:
            yield step


def _result_steps(run_name: str, run: Run | None, result: RunState | None) -> Iterator[Step]:
    """Steps for a result that the ledger has but the run's record, if any, does not."""
    if run is None and run_name:
        yield Step("none", f"the record of run {run_name} is no longer kept")
    if result is None:
        if run is None and run_name:
            yield Step("none", "its result is no longer known")
    elif run is not None and result is run.state:
        return
    elif result not in FINAL_STATES:
        yield Step("wait", f"a backfill is running it again; that run is {result}")
    elif run is None and run_name:
        yield Step("end", f"the ledger keeps its result: {result}")
    else:
        yield Step("end", f"a backfill ran it again and ended as {result}")


def _attempt_steps(attempt: Attempt) -> Iterator[Step]:
    token = attempt.token
    text = f"granted to worker {attempt.worker_id} as attempt {attempt.number}"
    yield Step("grant", text, token, attempt.start_time_ms, token)
    text = f"attempt {attempt.number} {_ATTEMPT_WORDS[attempt.outcome]}"
    kind = "" if attempt.outcome is AttemptOutcome.SNOOZED else attempt.error_kind
    if kind and attempt.outcome is AttemptOutcome.LEASE_EXPIRED:
        text = f"attempt {attempt.number} was given up because its handler did not stop"
        kind = ""
    error = attempt.error_message
    yield Step("attempt", text, attempt.end_index, attempt.end_time_ms, token, error, kind)


def _end_step(run: Run) -> Step:
    text = f"the run ended as {run.state}" + (f": {run.reason}" if run.reason else "")
    return Step("end", text, run.end_index, run.end_time_ms)


def _terms(state: State, first_index: int, last_index: int) -> Iterator[Step]:
    """Steps for the leader at `first_index`, and for each new leader up to `last_index`."""
    terms: list[Term] = list(state.terms)
    at = bisect_right(terms, first_index, key=lambda term: term.index)
    for number, term in enumerate(terms[max(0, at - 1) :]):
        if term.index > last_index:
            return
        words = "was leader" if number == 0 and at else "became leader"
        text = f"node {term.node_id} {words}, term {term.term}"
        yield Step("term", text, term.index, term.time_ms)


def _zone_key(job: Job) -> str:
    zones = (each.time_zone for each in job.spec.schedules if each.kind is ScheduleKind.CRON)
    return next(zones, "UTC")


def _zone_rules(job: Job) -> str:
    rules = (each.rules for each in job.spec.schedules if each.kind is ScheduleKind.CRON)
    return next(rules, "")


def _utc(time_ms: int) -> str:
    at = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)
    text = f"{at:%Y-%m-%dT%H:%M:%S}"
    return f"{text}.{time_ms % SECOND_MS:03}Z" if time_ms % SECOND_MS else f"{text}Z"
