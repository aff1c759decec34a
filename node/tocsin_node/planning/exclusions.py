"""Plans the occurrences of a job that uses exclusion calendars.

The planner uses `FilteredTimetable` in place of the job's timetable. With `on_excluded: skip`, an
excluded nominal time is recorded as skipped when the next one is decided. With `next`, it keeps its
name and is due at the next allowed instant. If the job needs every time, each moved time stays an
occurrence, and those without room join its backlog. Otherwise, up to `MOVED_MAX` times that move to
one instant stay separate, and the last of them covers the rest.

A stretch is a series of consecutive nominal times that are all excluded or all allowed. The work
grows with the number of stretches, not of missed occurrences. It is bounded for each command, and
the next command decides the remainder.
"""

from collections.abc import Sequence
from itertools import chain, groupby, islice

from tocsin_node.core.command import Behind, Decision, Plan
from tocsin_node.core.jitter import jitter_ms
from tocsin_node.core.model import (
    SECOND_MS,
    CalendarSpec,
    Job,
    JobSpec,
    Misfire,
    OnExcluded,
    Outcome,
    Overlap,
)
from tocsin_node.core.store.ledger import EXCLUDED
from tocsin_node.core.store.state import State
from tocsin_node.schedule import Exclusion, Timetable, exclusion_of

COUNT_EXACT_MAX = 1_000  # a stretch's nominal times are counted exactly up to this many
STRETCHES_MAX = 500  # most stretches that one command decides
WALK_MAX = 5_000  # most nominal times that one command examines individually
MOVED_MAX = 100  # most separate occurrences that are moved to one instant
# Most excluded times that one search for an allowed time skips. The job is then planned at an
# excluded time, where the skipped ones are recorded and the search continues.
SEARCH_MAX = 100
MEMO_MAX = 512  # cached searches for each set of calendars
KEPT_SEARCH_MAX = 300  # like `SEARCH_MAX`, for the backward search of `misfire: all`


def is_excluded(state: State, spec: JobSpec, time_ms: int) -> bool:
    """Whether a definition's calendars make it skip a nominal time."""
    if not spec.exclusions or spec.on_excluded is not OnExcluded.SKIP:
        return False
    return exclusion_of(state.calendars_of(spec)).excluded(time_ms // SECOND_MS)


def separates_moved_times(spec: JobSpec) -> bool:
    """Whether no moved time may cover another. With `queue_one`, the job has chosen that."""
    return spec.needs_every_time and spec.overlap is not Overlap.QUEUE_ONE


def misfire_ends(spec: JobSpec, until_ms: int, restored_ms: int) -> tuple[int, ...]:
    """The ends of the periods to which the misfire policy applies. No run spans a restore."""
    if 0 < restored_ms < until_ms and spec.misfire is Misfire.LATEST:
        return restored_ms, until_ms
    return (until_ms,)


class FilteredTimetable:
    """A job's timetable, with its exclusion calendars applied."""

    def __init__(
        self, name: str, spec: JobSpec, anchor_time_ms: int, calendars: Sequence[CalendarSpec]
    ) -> None:
        assert len(calendars) == len(spec.exclusions), f"{name}: its calendars were not looked up"
        self._spec = spec
        self._table = Timetable.build(spec.schedules, anchor_time_ms=anchor_time_ms)
        self._exclusion: Exclusion = exclusion_of(calendars)
        self._offset_ms = jitter_ms(name, spec.jitter_ms)
        self._moves = spec.on_excluded is OnExcluded.NEXT

    def plan_after(self, mark_ms: int) -> Plan:
        """The first nominal time after a mark that will run, and when it is due."""
        if self._moves:
            next_ms = self._table.next_after(mark_ms)
            due_ms = None if next_ms is None else self._due_ms(next_ms)
        else:
            next_ms = _first_allowed_ms(self._table, self._exclusion, mark_ms // SECOND_MS)
            due_ms = None if next_ms is None else next_ms + self._offset_ms
        return Plan(mark_ms, None if due_ms is None else next_ms, due_ms)

    def due_until_ms(self, mark_ms: int, now_ms: int) -> int:
        """The time up to which nominal times are due now; before the mark if none is."""
        until_ms = now_ms - self._offset_ms
        if not self._moves:
            return until_ms
        last_s = self._exclusion.last_allowed(until_ms // SECOND_MS, mark_ms // SECOND_MS)
        return mark_ms - 1 if last_s is None else last_s * SECOND_MS

    def decide(
        self, job: Job, *, until_ms: int, now_ms: int, most: int, restored_ms: int = 0
    ) -> tuple[tuple[Decision, ...], int, bool]:
        """Decides the nominal times after the job's mark, oldest first.

        Args:
            until_ms: the last nominal time to decide, even if it is not due yet.
            most: stop after about this many decisions.

        Returns:
            The decisions, the new mark, and whether everything up to `until_ms` is decided.
        """
        decisions: list[Decision] = []
        mark_ms = job.mark_time_ms
        late_ms = self.due_until_ms(mark_ms, now_ms - job.template.misfire_grace_ms - 1)
        next_ms = self._table.next_after(mark_ms)
        for end_ms in misfire_ends(job.template, min(until_ms, late_ms), restored_ms):
            if next_ms is None or next_ms > end_ms:
                continue
            late, mark_ms, complete = self._misfired(mark_ms, end_ms)
            decisions += late
            if not complete:
                return tuple(decisions), mark_ms, False
            next_ms = self._table.next_after(mark_ms)
        while next_ms is not None and next_ms <= until_ms and len(decisions) < most:
            decided = self._on_time(next_ms, until_ms)
            decisions += decided
            mark_ms = _last_ms(decided[-1])
            next_ms = self._table.next_after(mark_ms)
        return tuple(decisions), mark_ms, next_ms is None or next_ms > until_ms

    def _on_time(self, next_ms: int, until_ms: int) -> list[Decision]:
        """Decides one allowed nominal time, or the whole excluded stretch that starts with it."""
        allowed_s = self._exclusion.next_allowed(next_ms // SECOND_MS)
        if allowed_s is not None and allowed_s * SECOND_MS == next_ms:
            late = next_ms in self._table.late_ms
            return [Decision(next_ms, next_ms + self._offset_ms, late)]
        last_ms = until_ms if allowed_s is None else min(until_ms, allowed_s * SECOND_MS - 1)
        if not self._moves or allowed_s is None:
            return [_skipped([self._stretch(next_ms, last_ms, excluded=True)])]
        due_ms = allowed_s * SECOND_MS + self._offset_ms
        if separates_moved_times(self._spec):
            return [Decision(next_ms, due_ms)]
        most = min(self._spec.catchup_limit, MOVED_MAX)
        times = list(islice(self._table.between(next_ms - SECOND_MS, last_ms), most))
        newest_ms = self._table.latest_at_or_before(last_ms, times[-1])
        if newest_ms is None:
            return [Decision(time_ms, due_ms) for time_ms in times]
        before_ms = self._table.latest_at_or_before(newest_ms - 1, times[-1])
        rest = self._stretch(times[-1], before_ms or times[-1], excluded=False)
        own = [Decision(time_ms, due_ms) for time_ms in times[:-1]]
        return [*own, Decision(newest_ms, due_ms, stretches=(rest,))]

    def _misfired(self, mark_ms: int, until_ms: int) -> tuple[list[Decision], int, bool]:
        """Applies the misfire policy to the nominal times in (mark_ms, until_ms].

        Returns:
            The decisions, the last time that they decide, and whether all late times are decided.
            Trailing excluded times may remain, and are then decided like those on time.
        """
        policy = self._spec.misfire
        kept = self._newest(mark_ms, until_ms) if policy is Misfire.ALL else []
        older_ms = kept[0] - SECOND_MS if kept else until_ms
        stretches, complete = self._stretches(mark_ms, older_ms)
        if policy is Misfire.LATEST:
            decision = self._latest(stretches)
            return [decision], _last_ms(decision), complete
        decisions = []
        if stretches:
            decisions = [Decision(None, behind_outcome=Outcome.MISSED, stretches=tuple(stretches))]
            mark_ms = stretches[-1].to_ms
        if not complete:
            return decisions, mark_ms, False
        for time_ms in kept:
            # The kept times are consecutive allowed ones, so any between them are excluded.
            between, complete = self._stretches(mark_ms, time_ms - SECOND_MS)
            if not complete:
                return [*decisions, _skipped(between)], between[-1].to_ms, False
            due_ms = self._due_ms(time_ms) or time_ms
            decisions.append(Decision(time_ms, due_ms, late=True, stretches=tuple(between)))
            mark_ms = time_ms
        return decisions, mark_ms, True

    def _latest(self, stretches: list[Behind]) -> Decision:
        """One late run that covers all allowed times, or a skip if all times are excluded."""
        at = max((n for n, one in enumerate(stretches) if not one.excluded), default=None)
        if at is None:
            return _skipped(stretches)
        last = stretches[at]
        before = stretches[:at]
        if last.count > 1:
            before_ms = self._table.latest_at_or_before(last.to_ms - 1, last.from_ms)
            rest = Behind(last.from_ms, before_ms or last.from_ms, last.count - 1)
            before = [*before, rest]
        due_ms = self._due_ms(last.to_ms) or last.to_ms
        return Decision(last.to_ms, due_ms, late=True, stretches=tuple(before))

    def _newest(self, mark_ms: int, until_ms: int) -> list[int]:
        """The newest nominal times that are not excluded, at most the catch-up limit, in order."""
        found: list[int] = []
        time_ms = self._table.latest_at_or_before(until_ms, mark_ms)
        for _ in range(KEPT_SEARCH_MAX + self._spec.catchup_limit):
            if time_ms is None or len(found) == self._spec.catchup_limit:
                break
            if not self._is_skipped(time_ms):
                found.append(time_ms)
                before_ms = time_ms - 1
            else:
                last_s = self._exclusion.last_allowed(time_ms // SECOND_MS, mark_ms // SECOND_MS)
                if last_s is None:
                    break
                before_ms = last_s * SECOND_MS
            time_ms = self._table.latest_at_or_before(before_ms, mark_ms)
        return found[::-1]

    def _stretches(self, mark_ms: int, until_ms: int) -> tuple[list[Behind], bool]:
        """Splits the nominal times in (mark_ms, until_ms] into stretches.

        Returns:
            Alternating excluded and allowed stretches, and whether they reach `until_ms`.
        """
        found: list[Behind] = []
        looked_at = steps = 0
        next_ms = self._table.next_after(mark_ms)
        while next_ms is not None and next_ms <= until_ms:
            if steps == STRETCHES_MAX or looked_at >= WALK_MAX:
                return found, False
            out = self._is_skipped(next_ms)
            one = self._stretch(next_ms, self._end_ms(next_ms, until_ms, out=out), excluded=out)
            steps, looked_at = steps + 1, looked_at + one.count
            if found and found[-1].excluded == out:
                one = Behind(found[-1].from_ms, one.to_ms, found.pop().count + one.count, out)
            found.append(one)
            next_ms = self._table.next_after(one.to_ms)
        return found, True

    def _stretch(self, first_ms: int, last_ms: int, *, excluded: bool) -> Behind:
        """The stretch of nominal times from `first_ms`, which is one, up to `last_ms`."""
        to_ms, count = first_ms, 0
        for time_ms in self._table.between(first_ms - SECOND_MS, last_ms):
            to_ms, count = time_ms, count + 1
            if count > COUNT_EXACT_MAX:
                to_ms = self._table.latest_at_or_before(last_ms, to_ms) or to_ms
                break
        return Behind(first_ms, to_ms, count, excluded)

    def _end_ms(self, time_ms: int, until_ms: int, *, out: bool) -> int:
        """The end of the excluded or allowed period that contains `time_ms`, up to `until_ms`."""
        if self._moves:
            return until_ms
        if out:
            end_s = self._exclusion.next_allowed(time_ms // SECOND_MS)
        else:
            end_s = self._exclusion.next_excluded(time_ms // SECOND_MS, until_ms // SECOND_MS)
        return until_ms if end_s is None else min(until_ms, end_s * SECOND_MS - 1)

    def _is_skipped(self, time_ms: int) -> bool:
        return not self._moves and self._exclusion.excluded(time_ms // SECOND_MS)

    def _due_ms(self, time_ms: int) -> int | None:
        """When a nominal time is due; None if the calendars allow no later time."""
        if not self._moves:
            return time_ms + self._offset_ms
        allowed_s = self._exclusion.next_allowed(time_ms // SECOND_MS)
        return None if allowed_s is None else allowed_s * SECOND_MS + self._offset_ms

    def past(self, times_ms: Sequence[int], now_ms: int) -> tuple[Decision, ...]:
        """Decides the `at` times that are past when a job is created, oldest first."""
        if self._spec.misfire is not Misfire.ALL:
            return self._as_one_run(times_ms, now_ms)
        own = (self._as_one_run([time_ms], now_ms) for time_ms in times_ms)
        return tuple(chain.from_iterable(own))

    def _as_one_run(self, times_ms: Sequence[int], now_ms: int) -> tuple[Decision, ...]:
        left = [time_ms for time_ms in times_ms if self._due_ms(time_ms) is not None]
        kept = [time_ms for time_ms in left if not self._is_skipped(time_ms)]
        decisions: list[Decision] = []
        before = [time_ms for time_ms in times_ms if kept and time_ms < kept[-1]]
        if kept:
            due_ms = self._due_ms(kept[-1]) or kept[-1]
            late = due_ms - self._offset_ms + self._spec.misfire_grace_ms < now_ms
            cut = [
                Behind(group[0], group[-1], len(group), excluded)
                for excluded, group in (
                    (excluded, list(each)) for excluded, each in groupby(before, self._is_skipped)
                )
            ]
            decisions = [Decision(kept[-1], due_ms, late, stretches=tuple(cut))]
        after = [time_ms for time_ms in times_ms if not kept or time_ms > kept[-1]]
        if after:
            decisions.append(_skipped([Behind(after[0], after[-1], len(after), True)]))
        return tuple(decisions)


def _skipped(stretches: list[Behind]) -> Decision:
    return Decision(
        None,
        behind_outcome=Outcome.SKIPPED,
        behind_reason=EXCLUDED,
        stretches=tuple(stretches),
    )


def _last_ms(decision: Decision) -> int:
    return decision.occurrence_ms or decision.stretches[-1].to_ms


def _first_allowed_ms(table: Timetable, exclusion: Exclusion, mark_s: int) -> int | None:
    """The first allowed nominal time after the mark, or an excluded one; see `SEARCH_MAX`.

    The result is cached, because many jobs search from the same second.
    """
    key = (table, mark_s)
    if key not in exclusion.memo:
        if len(exclusion.memo) >= MEMO_MAX:
            exclusion.memo.clear()
        exclusion.memo[key] = _search_ms(table, exclusion, mark_s)
    return exclusion.memo[key]


def _search_ms(table: Timetable, exclusion: Exclusion, mark_s: int) -> int | None:
    """Finds the next allowed nominal time, but gives up after `SEARCH_MAX` excluded ones.

    It then returns an excluded time, so that no calendar can make the search long.
    """
    time_ms = table.next_after(mark_s * SECOND_MS)
    for _ in range(SEARCH_MAX):
        if time_ms is None:
            return None
        allowed_s = exclusion.next_allowed(time_ms // SECOND_MS)
        if allowed_s is None or allowed_s * SECOND_MS == time_ms:
            return None if allowed_s is None else time_ms
        time_ms = table.next_after((allowed_s - 1) * SECOND_MS)
    return time_ms
