"""Follows the needs of a waiting run upstream, to the root cause that blocks it.

A run is blocked if it waits, however indirectly, for something that a person must fix. Every view
of a blocked run or job gets its cause from here. It reads only the state, so a leader loop can too.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import chain

from tocsin.diagnostics import Advice
from tocsin_node.core.model import Job, Run, RunState, changed, namespace_of, utc_name
from tocsin_node.core.rules.by_request import recreating
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines.needs import unmet_cause
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind
from tocsin_node.planning import advice
from tocsin_node.planning.graph import Span
from tocsin_node.planning.needs import Gap, Judge, Why, time_text
from tocsin_node.planning.undone import Row

EXAMINED_MAX = 200  # runs whose needs one search reads; a cause beyond them is not found
_REPAIRED = Why.FAILED, Why.CANCELLED, Why.SKIPPED  # the causes that `job repair` removes

# Whether the reader may view a job.
Sees = Callable[[str], bool]


@dataclass(frozen=True, slots=True)
class Blockage:
    """The root cause of a blocked run, as far as one reader may follow it."""

    gap: Gap  # the upstream time that must be fixed
    run: str  # its failed or cancelled run; "" if none is stored
    waiter: Run  # the run that needs this time directly
    first: Gap  # the blocked run's own need that leads to `gap`
    is_named: bool  # the reader may view the job of `gap`


@dataclass(frozen=True, slots=True)
class RepairPeriod:
    """The nominal times whose repair removes a cause. Both ends are inclusive."""

    from_ms: int
    to_ms: int
    has_failed: bool  # the first one failed, and was not just cancelled, skipped or missed


@dataclass(frozen=True, slots=True)
class _Link:
    """One step from a run towards its root cause."""

    waiter: Run
    gap: Gap
    run: Run | None  # the upstream run for the time of `gap`
    next: _Link | None  # what blocks that run
    root: Why


def within_namespace(run: Run) -> Sees:
    """The jobs that every viewer of a run may view."""
    return lambda job: namespace_of(job) == namespace_of(run.job)


def is_waiting(run: Run) -> bool:
    return run.state is RunState.PENDING and run.awaits_needs


class Causes:
    """Finds root causes in one state, and caches them until its log index changes.

    Args:
        advises_periods: `fix` repairs only the needed times, even where those are listed.
    """

    def __init__(self, state: State, *, advises_periods: bool = False) -> None:
        self._advises_periods = advises_periods
        self.state, self.judge, self._index = state, Judge(state), state.index
        self._links: dict[str, _Link | None] = {}  # by run
        self._left = 0  # how many more runs the current search may examine

    def of_run(self, run: Run, sees: Sees) -> Blockage | None:
        """What blocks a run that waits for its needs or failed for them; None if nothing does.

        A job's viewers may know which jobs it needs. The result therefore ends at the first job
        that `sees` rejects.
        """
        if self._index != self.state.index:
            self._index, self._links = self.state.index, {}
        self._left = EXAMINED_MAX
        if not (is_waiting(run) or unmet_cause(run)) or (first := self._link(run)) is None:
            return None
        link = first
        while link.next is not None and sees(link.gap.job):
            link = link.next
        gap = link.gap if link.gap.needs_repair else replace(link.gap, why=Why.BLOCKED)
        failed = link.run.name if link.run is not None and gap.is_failure else ""
        own = gap if link is first else first.gap
        return Blockage(gap, failed, link.waiter, own, sees(gap.job))

    def of_row(self, job: Job, row: Row, sees: Sees) -> Blockage | None:
        """What would block the work of a row once it is pending again. It may have no run."""
        if not job.template.needs or row.period is None or row.kind is Kind.TOLERATED:
            return None
        if (run := self.state.runs.get(row.run)) is not None:
            return self.of_run(changed(run, state=RunState.PENDING), sees)
        if row.entry is not None and row.entry.run:
            entry = row.entry
        else:
            name = f"{job.name}/{utc_name(row.period.nominal_time_ms)}"
            entry = Entry(row.kind, row.period, row.time_ms, run=name, uid=job.uid)
        return self.of_run(recreating.pending(self.state, job, entry), sees)

    def _link(self, run: Run) -> _Link | None:
        """The way to a run's most serious cause. Among equal causes, the earliest time wins."""
        if run.name in self._links or not self._left:
            return self._links.get(run.name)
        self._left -= 1
        best = None
        gaps = chain.from_iterable(answer.gaps for answer in self.judge.of_run(run))
        for gap in sorted(gaps, key=Gap.order):
            link = self._follow(run, gap)
            if link is not None and (best is None or link.root < best.root):
                best = link
            if (best is not None and best.root is Why.FAILED) or not self._left:
                break
        if self._left:  # an unfinished search proves nothing
            self._links[run.name] = best
        return best

    def _follow(self, waiter: Run, gap: Gap) -> _Link | None:
        has_run = gap.is_failure or gap.why is Why.UNFINISHED
        run = self.judge.run_of(gap, waiter.origin.rerun) if has_run else None
        if run is not None and (is_waiting(run) or unmet_cause(run)):
            link = self._link(run)
            # Only the retry of a failed root can restart a run that has failed for its needs.
            if link is not None and (is_waiting(run) or link.root <= Why.CANCELLED):
                return _Link(waiter, gap, run, link, link.root)
        if run is not None and gap.why is Why.UNFINISHED and _is_held(self.state, run):
            gap = replace(gap, why=Why.PAUSED)
        return _Link(waiter, gap, run, None, gap.why) if gap.needs_repair else None

    def describe(self, blockage: Blockage) -> str:
        """Names the run's own need, and the root cause behind it."""
        root = self.judge.describe(blockage.gap)
        if blockage.first is blockage.gap:
            return root
        first = blockage.first
        return f"{first.job} at {time_text(first.time_ms)} is blocked, because {root}"

    def last_ms(self, blockage: Blockage) -> int:
        """The newest time of the root job that the run which waits for it needs repaired."""
        root = blockage.gap
        gaps = chain.from_iterable(each.gaps for each in self.judge.of_run(blockage.waiter))
        others = (gap for gap in gaps if gap.job == root.job and gap.why in _REPAIRED)
        return max(gap.last_ms or gap.time_ms for gap in chain([root], others))

    def repair(self, blockage: Blockage, last_ms: int) -> RepairPeriod | None:
        """The period that `fix` repairs; None if it is another command."""
        gap = blockage.gap
        if gap.why not in _REPAIRED or self._is_dismissed(gap):
            return None
        return RepairPeriod(gap.time_ms, last_ms, gap.why is Why.FAILED)

    def fix(self, blockage: Blockage, last_ms: int = 0) -> Advice:
        """What removes a cause; empty if the reader cannot know it.

        Args:
            last_ms: The end of a repair that is also meant for other runs.
        """
        gap, waiter = blockage.gap, blockage.waiter
        if gap.why in _REPAIRED and self._is_dismissed(gap):
            return advice.for_dismissed_input(gap.job, waiter)
        if gap.why in _REPAIRED:
            times = Span(gap.time_ms, last_ms or self.last_ms(blockage))
            alike_ms = gap.last_ms or gap.time_ms
            run = blockage.run if gap.is_failure else None
            return advice.for_times(
                self.state,
                gap.job,
                times,
                alike_ms=alike_ms,
                run=run,
                only_these=self._advises_periods,
            )
        override = advice.for_unknown_input(gap.job, waiter.name)
        return {
            Why.DELETED: override,
            Why.UNSCHEDULED: override,
            Why.UNKNOWN: override,
            Why.PAUSED: Advice(command=f"tocsin job resume {gap.job}"),
        }.get(gap.why, Advice())

    def for_row(self, row: Row, sees: Sees) -> Advice:
        """Like `advice.for_row`, but no repair helps a run that waits for dismissed work."""
        run = self.state.runs.get(row.run)
        if run is not None and run.name in self.state.waiting and run.awaits_needs:
            blockage = self.of_run(run, sees)
            if blockage is not None and self._is_dismissed(blockage.gap):
                return self.fix(blockage)
        return advice.for_row(self.state, row)

    def _is_dismissed(self, gap: Gap) -> bool:
        job = self.state.job(gap.job)
        return job is not None and written_off.has_time(self.state, job, gap.time_ms)

    def explain(self, run: Run, sees: Sees) -> str:
        """The wait reason of a run that waits for its needs."""
        answers = self.judge.of_run(run)
        if (gap := self.judge.first_cause(answers)) is None:
            return "its needs are met, and it is about to be released"
        text = self.judge.describe(gap)
        if (blockage := self.of_run(run, sees)) is not None:
            fix = self.fix(blockage)
            text = self.describe(blockage) + advice.as_suffix(fix)
            if blockage.gap.why is Why.UNKNOWN:
                text += " (if it was not done, backfill it with --again instead)"
        done, total = self.judge.progress(answers)
        return "waits for its needs: " + (f"{done} of {total} done; " if total else "") + text


def _is_held(state: State, run: Run) -> bool:
    return run.state is not RunState.LEASED and holds.is_held(state, run)
