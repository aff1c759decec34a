"""Lists the runs and parts that the clocks report, for the list of undone work and its repair."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from tocsin_node.core.model import Job, Run
from tocsin_node.core.store.baselines import assigned_ms, due_since_ms
from tocsin_node.core.store.state import State
from tocsin_node.leader.dispatch.sessions import Serving
from tocsin_node.leader.stalls.clocks import Clocks, is_handed_back
from tocsin_node.leader.stalls.kinds import RUNS_MAX
from tocsin_node.leader.stalls.suspects import Seen, suspects, suspects_among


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
        self._state, self._now_ms, self._serving = state, now_ms, serving
        self._clocks = Clocks(state, now_ms)
        self._names: dict[str, set[str]] = {}

    def scan(
        self, batches: Iterable[list[str]], *, is_narrow: bool
    ) -> Iterator[tuple[Job, list[Stuck]] | None]:
        """Yields the jobs that have stuck runs, and None where the caller can pause.

        Args:
            batches: The names of the jobs of interest, in short lists.
            is_narrow: Whether to read only those jobs. Otherwise, others may be yielded too.
        """
        done = Seen()
        find = suspects_among if is_narrow else suspects
        for name in find(self._state, self._now_ms, batches):
            job = self._state.job(name) if name and done.add(name) else None
            found = self.of(job) if job else []
            yield (job, found) if job and found else None
        yield from done.free()

    def is_stuck(self, run: Run) -> bool:
        """Whether a run, or one of its parts, is listed and not quiet."""
        if run.job not in self._names:
            job = self._state.job(run.job)
            found = [each for each in self.of(job) if not each.is_quiet] if job else []
            self._names[run.job] = {name for each in found for name in (each.run.name, each.whole)}
        return run.name in self._names[run.job]

    def of(self, job: Job) -> list[Stuck]:
        """A job's stuck runs and parts, oldest first."""
        expiry = self._clocks.of(job)
        if expiry is None or expiry.run is None:
            return []
        run, own = expiry.run, self._state.run_indexes[job.name].children
        runs = [run]
        if run.is_parent:
            parts = map(self._state.runs.__getitem__, islice(own.active if own else (), RUNS_MAX))
            runs = [
                part
                for part in parts
                if (assigned_ms(part) or self._now_ms) + expiry.allowance_ms // 2 <= self._now_ms
            ]
        found = [Stuck(each, ms, self._why(each)) for each in runs if (ms := assigned_ms(each))]
        return found or [Stuck(run, due_since_ms(run), Why.WAITING)]

    def _why(self, run: Run) -> Why:
        if is_handed_back(run, self._now_ms):
            return Why.HANDED_BACK
        if run.stage.snoozes:
            return Why.SNOOZING
        return Why.RETRYING if run.lease is None or run.attempt_count > 1 else Why.RUNNING
