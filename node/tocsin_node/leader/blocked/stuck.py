"""Lists the runs and parts that the clocks report, for the list of undone work and its repair."""

import enum
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tocsin_node.core import allowances
from tocsin_node.core.model import CONCURRENT, Job, Overlap, Run, RunState
from tocsin_node.core.rules.policies import order
from tocsin_node.core.store.baselines import (
    assigned_ms,
    due_since_ms,
    last_failure_ms,
    last_success_ms,
)
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked.clocks import Clocks, Expiry, JobClocks, is_handed_back
from tocsin_node.leader.blocked.progress import Progress
from tocsin_node.leader.blocked.removed_work import RemovedWork
from tocsin_node.leader.blocked.suspects import Seen, suspects, suspects_among
from tocsin_node.leader.dispatch.sessions import Serving, Session

NEXT_START_MS = 10_000  # after a run's end, the run behind it has started within this time


class Why(enum.StrEnum):
    RUNNING = "running"
    RETRYING = "retrying"
    SNOOZING = "snoozing"
    HANDED_BACK = "handed_back"
    WAITING = "waiting"  # it is reported, but has no attempt that is to blame
    BACKOFF = "backoff"  # it retries as its policy asked, and is not reported
    MOVING = "moving"  # it has run too long, but its progress still rises


class Stuck(NamedTuple):
    """A run or part that takes too long. A parent is listed only if none of its parts is."""

    run: Run
    since_ms: int  # its first assignment, or else since when it is due
    why: Why

    @property
    def is_quiet(self) -> bool:
        """Whether it is only shown, because it may well finish by itself."""
        return self.why in (Why.BACKOFF, Why.MOVING)

    @property
    def can_restart(self) -> bool:
        """Whether stopping it and running it again may help."""
        return not self.is_quiet and self.why is not Why.WAITING

    @property
    def whole(self) -> str:
        """The name of a part's parent, or else of the run itself."""
        child = self.run.origin.child
        return self.run.name if child is None else child.parent


class StuckRuns:
    """Finds stuck runs at one instant. It caches results, so create one for each response."""

    def __init__(self, state: State, now_ms: int, serving: Serving) -> None:
        self._state = state
        self._now_ms = now_ms
        self._serving = serving
        self._clocks = Clocks(state, now_ms)
        self._progress = Progress(state, now_ms)
        self.removed = RemovedWork(state, now_ms, serving)
        self._by_job: dict[str, dict[str, Run]] = {}
        self._sessions: dict[tuple[str, str], dict[str, Session]] = {}

    def scan(
        self, batches: Iterable[list[str]], *, is_narrow: bool
    ) -> Iterator[tuple[Job, list[Stuck]] | None]:
        """Yields the jobs that have stuck or abandoned runs, and None where the caller can pause.

        Args:
            batches: The names of the jobs of interest, in short lists.
            is_narrow: Whether to read only those jobs. Otherwise, others may be yielded too.
        """
        done = Seen()
        find = suspects_among if is_narrow else suspects
        for name in find(self._state, self._now_ms, batches):
            job = self._state.job(name) if name and done.add(name) else None
            found = self.of(job) if job else []
            yield (job, found) if job and (found or self.removed.is_abandoned(job)) else None
        yield from done.free()

    def is_stuck(self, run: Run) -> bool:
        """Whether a run, or one of its parts, is listed and not quiet."""
        return run.name in self._blamed(run.job)

    def part_of(self, parent: Run) -> Run | None:
        """The oldest stuck part of a parent."""
        run = self._blamed(parent.job).get(parent.name)
        return None if run is None or run.is_parent else run

    def is_catching_up(self, run: Run) -> bool:
        """Whether a run that is reported for its wait is now running, or about to."""
        children = self._state.run_indexes[run.job].children
        has_running_parts = run.state is RunState.LEASED and bool(children and children.leased)
        if run.lease is not None or has_running_parts:
            return True
        if run.template.overlap in CONCURRENT and run.template.overlap is not Overlap.IN_ORDER:
            return False  # It has not waited for the job's other runs.
        return self._now_ms < last_success_ms(self._state, run.job) + NEXT_START_MS

    def is_moving(self, run: Run) -> bool:
        """Whether the progress that a run's handler reports has risen lately."""
        if (lease := run.lease) is None:
            return False
        from_ms = max(lease.grant_time_ms, self._now_ms - allowances.FLOOR_MS // allowances.FACTOR)
        session = self._workers(run.template.queue, run.template.handler).get(lease.instance_id)
        return session is not None and session.progress_times_ms.get(run.name, 0) > from_ms

    def of(self, job: Job) -> list[Stuck]:
        """A job's stuck runs and parts, oldest first."""
        held_up = self._progress.of(job)
        if (clocks := self._clocks.of(job)) is None:
            # The report of a held-up job advises a repair, whatever the job's clocks say.
            run = self._state.runs[held_up.blocked_by] if held_up else None
            return [Stuck(run, assigned_ms(run) or run.due_time_ms, self._why(run))] if run else []
        reported = [*clocks.slow(), *filter(None, [clocks.stopped()])]
        rows = list(self._started(clocks, reported, held_up.blocked_by if held_up else ""))
        if all(row.why is Why.BACKOFF for row in rows):
            rows += self._waiting(reported)
        return sorted(rows, key=lambda row: (row.since_ms, row.run.name))

    def _started(
        self, clocks: JobClocks, reported: list[Expiry], holding_up: str
    ) -> Iterator[Stuck]:
        slow = {holding_up, *(each.run.name for each in reported if each.run and not each.is_stop)}
        # In a stopped job or a reported parent, half the allowance is too long. The report may come
        # before the run's own clock expires, because the run had to wait first.
        is_stopped = any(each.is_stop for each in reported)
        allowance_ms = min([clocks.allowance.work_ms, *(each.allowance_ms for each in reported)])
        for run in (*clocks.work.parts, *clocks.work.runs):
            if run.is_parent or (start_ms := assigned_ms(run)) is None:
                continue
            child = run.origin.child
            age_ms = self._now_ms - start_ms
            is_in_reported = is_stopped or (child is not None and child.parent in slow)
            is_old = 2 * age_ms >= allowance_ms
            is_reported = run.name in slow or is_in_reported
            if run.name == holding_up or (is_reported and is_old):
                yield Stuck(run, start_ms, self._why(run))
            elif run.name in slow:
                # It was reported for its wait. Stopping its attempt now could only do harm.
                yield Stuck(run, due_since_ms(run), Why.WAITING)
            elif age_ms >= allowance_ms and last_failure_ms(run):
                yield Stuck(run, start_ms, Why.BACKOFF)

    def _waiting(self, reported: list[Expiry]) -> Iterator[Stuck]:
        for run in {each.run.name: each.run for each in reported if each.run}.values():
            # A run that waits for its needs continues once the upstream job's work is done.
            if run.awaits_needs or self._is_behind_started_run(run):
                continue
            if run.is_parent or assigned_ms(run) is None:
                yield Stuck(run, due_since_ms(run), Why.WAITING)

    def _is_behind_started_run(self, run: Run) -> bool:
        """Whether a run waits in line for another job's run, which gets the row if it is stuck."""
        first = order.waits_for(self._state, run)
        return first is not None and assigned_ms(self._state.runs[first]) is not None

    def _why(self, run: Run) -> Why:
        if self.is_moving(run):
            return Why.MOVING
        if is_handed_back(run, self._now_ms):
            return Why.HANDED_BACK
        if run.stage.snoozes:
            return Why.SNOOZING
        return Why.RETRYING if run.lease is None or run.attempt_count > 1 else Why.RUNNING

    def _workers(self, queue: str, handler: str) -> dict[str, Session]:
        if (queue, handler) not in self._sessions:
            sessions = self._serving(queue, handler) or ()
            self._sessions[queue, handler] = {each.instance_id: each for each in sessions}
        return self._sessions[queue, handler]

    def _blamed(self, name: str) -> dict[str, Run]:
        """A job's stuck runs and parts by name. A parent's name gives its oldest stuck part."""
        if name not in self._by_job:
            job = self._state.job(name)
            found = dict[str, Run]()
            for row in self.of(job) if job else ():
                if not row.is_quiet:
                    found[row.run.name] = row.run
                    found.setdefault(row.whole, row.run)
            self._by_job[name] = found
        return self._by_job[name]
