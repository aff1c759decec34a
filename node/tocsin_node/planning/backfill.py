"""Finds the occurrences that a backfill runs next, in bounded steps.

The leader calls this with the current state. core/rules/pipelines/backfill.py checks each step
against the ledger.
"""

from collections.abc import Iterator
from itertools import islice

from tocsin_node.core.command import AdvanceWide, BackfillRuns, RepairTimes
from tocsin_node.core.model import SECOND_MS, BulkOperation, OnExcluded, Range, RunState, Span
from tocsin_node.core.rerun import RerunJob
from tocsin_node.core.rules.pipelines import backfill as rules
from tocsin_node.core.rules.pipelines import repairs
from tocsin_node.core.rules.pipelines.backfill import Order
from tocsin_node.core.store.state import State
from tocsin_node.planning import planner, windows
from tocsin_node.planning.audit import JobHistory, copy_history, times_of
from tocsin_node.planning.exclusions import COUNT_EXACT_MAX
from tocsin_node.schedule import exclusion_of

LOOKED_AT_MAX = 2_000  # most excluded nominal times that one step skips

# A nominal time, its ledger range, and whether the calendars allow it.
Candidate = tuple[int, Range | None, bool]


def candidates(state: State, order: Order, after_ms: int) -> Iterator[Candidate]:
    """Yields the nominal times after `after_ms` that a backfill may run, in order.

    It works on a copy of the job's history, so the state may change during the iteration.
    """
    history = copy_history(state, order.job)
    until_ms = min(order.to_ms, history.job.mark_time_ms)
    if order.again:
        spec = history.job.spec
        excluded = exclusion_of(calendars) if (calendars := state.calendars_of(spec)) else None
        for time_ms in planner.nominal_times(
            spec,
            anchor_time_ms=history.job.anchor_time_ms,
            after_ms=max(after_ms, 0),
            until_ms=until_ms,
        ):
            yield (
                time_ms,
                None,
                excluded is None
                or spec.on_excluded is not OnExcluded.SKIP
                or not excluded.excluded(time_ms // SECOND_MS),
            )
        return
    results = state.retention.of(order.job)
    for kept in history.ranges:
        if kept.to_ms <= after_ms or not rules.may_run(kept):
            continue
        if kept.from_ms > until_ms:
            return
        exclusion = history.exclusion(kept.version)
        for time_ms in _within(history, kept, after_ms, until_ms):
            is_excluded = (
                exclusion is not None
                and history.specs[kept.version].on_excluded is OnExcluded.SKIP
                and exclusion.excluded(time_ms // SECOND_MS)
            )
            is_done = results.get(time_ms) is RunState.SUCCEEDED  # through `--again`
            job = state.job(order.job)
            is_dismissed = job is not None and rules.is_dismissed(state, job, time_ms)
            yield time_ms, kept, not (is_excluded or is_done or is_dismissed)


def piece(state: State, change: BulkOperation, room: int) -> BackfillRuns | AdvanceWide | None:
    """The command for a backfill's next consecutive occurrences, up to `room`; None if done."""
    order = Order.read(change.subject)
    times: list[int] = []
    within: Range | None = None
    for number, (time_ms, kept, allowed) in enumerate(
        candidates(state, order, rules.after_ms(change))
    ):
        if times and (kept is not within or not allowed):
            break
        if allowed:
            times.append(time_ms)
            within = kept
        elif number >= LOOKED_AT_MAX:
            return AdvanceWide(change.id, rules.cursor_at(time_ms))
        if len(times) == room:
            break
    if not times:
        return None
    command = BackfillRuns(change.id, state.jobs[order.job].uid, tuple(times))
    return command if within is None else _divided(state, order.job, command, within)


def repair_step(state: State, change: int, part: RerunJob, room: int) -> RepairTimes:
    """The command for a job's next times in a repair. Skipped ones must share a ledger range."""
    ledger, count, times = state.ledger[part.job], 0, list[int]()
    within: Range | None = None
    for time_ms, is_wanted in repairs.to_start(state, part, room).items():
        is_skipped = is_wanted and repairs.is_skipped(state, part.job, time_ms)
        kept = ledger.range_at(time_ms) if is_skipped else None
        if count and (
            kept != within or (kept and not _is_next(state, part.job, kept, times[-1], time_ms))
        ):
            break
        within, count = kept, count + 1
        times.append(time_ms)
    skipped = None
    if within is not None:
        skipped = _divided(state, part.job, BackfillRuns(change, part.uid, tuple(times)), within)
    return RepairTimes(change, part.job, part.created, count, skipped)


def _is_next(state: State, name: str, kept: Range, before_ms: int, time_ms: int) -> bool:
    return windows.range_timetable(state, state.jobs[name], kept).next_after(before_ms) == time_ms


def _divided(state: State, name: str, command: BackfillRuns, kept: Range) -> BackfillRuns:
    """Adds the parts of the ledger range before and after the times, counted up to 1,000."""
    history, times = copy_history(state, name), command.times
    before = list(islice(_within(history, kept, kept.from_ms - 1, times[0] - 1), COUNT_EXACT_MAX))
    after = list(islice(_within(history, kept, times[-1], kept.to_ms), COUNT_EXACT_MAX))
    left_to_ms = before[-1] if before else 0
    if len(before) == COUNT_EXACT_MAX:
        latest_ms = planner.latest_time(
            history.specs[kept.version],
            anchor_time_ms=history.job.anchor_time_ms,
            after_ms=left_to_ms - 1,
            until_ms=times[0] - 1,
        )
        left_to_ms = latest_ms or left_to_ms
    return BackfillRuns(
        command.change,
        command.uid,
        times,
        kept.from_ms,
        kept.to_ms,
        left_to_ms,
        len(before),
        after[0] if after else 0,
        len(after),
    )


def _within(history: JobHistory, kept: Range, after_ms: int, until_ms: int) -> Iterator[int]:
    """The nominal times of a range in (after_ms, until_ms]."""
    first_ms, last_ms = max(after_ms, kept.from_ms - 1), min(until_ms, kept.to_ms)
    # A range can outlive the span of its version.
    spans = [span for span in history.spans if span.version == kept.version]
    for span in spans or [Span(kept.version, kept.from_ms - 1, kept.to_ms)]:
        if span.until_ms > first_ms:
            yield from times_of(history, span, first_ms, last_ms)
