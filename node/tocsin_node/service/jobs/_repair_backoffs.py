"""Finds the backoffs that a repair ends.

A repair says that the cause of a job's failures has been fixed. A run that has attempts left is not
on the list of undone work, but may wait for an hour before the next one, and an `in_order` key
waits with it. So the repair starts that attempt now, as `run reschedule --now` would. The run keeps
its count of attempts and its place.

A snooze is left alone, because the handler has asked for it.
"""

from collections.abc import Iterable, Iterator
from itertools import batched

from tocsin_node.core.model import CHILD_MARK, AttemptOutcome, Run
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.store.state import State
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.jobs._repair_periods import Periods
from tocsin_node.service.jobs._repair_plan import Options, is_in

RUNS_PER_STEP = 200

_FAILURES = AttemptOutcome.FAILED, AttemptOutcome.LEASE_EXPIRED


class Backoffs:
    """Collects the runs and parts of one request that wait after a failed attempt.

    Args:
        run: the only run to consider, or "" for all.
    """

    def __init__(
        self,
        state: State,
        caller: Caller,
        options: Options,
        run: str,
        now_ms: int,
        *,
        periods: Periods,
    ) -> None:
        self._state = state
        self._caller = caller
        self._options = options
        self._periods = periods
        self._run = run
        self._now_ms = now_ms
        self.names: dict[str, None] = {}
        self.last_job = ""  # that has any
        self._wholes: set[str] = set()  # those runs, and the parents of those parts

    def add_job(self, job: str) -> Iterator[None]:
        """Yields between small steps. The state may change during each pause."""
        for names in batched(self._unfinished(job), RUNS_PER_STEP, strict=False):
            for run in filter(None, map(self._state.runs.get, names)):
                if self._backs_off(run) and self._is_wanted(run):
                    self.names[run.name] = None
                    self._wholes.add(run.name.partition(CHILD_MARK)[0])
                    self.last_job = job
            yield

    def includes(self, run: str) -> bool:
        """Whether a run or one of its parts was found."""
        return run in self._wholes

    def leave_out(self, restarted: Iterable[str]) -> None:
        """Forgets the runs that the repair restarts, which also ends their backoffs."""
        for name in restarted:
            self.names.pop(name, None)

    def _unfinished(self, job: str) -> list[str]:
        own = self._state.run_indexes.get(job)
        if own is None:
            return []
        names: list[str] = []
        for index in filter(None, (own, own.children)):
            names += index.active
            # A retry that has given up its turn is pending. A timer that is not due cannot be one.
            if index.queued(self._now_ms):
                names += index.pending
        return names

    def _backs_off(self, run: Run) -> bool:
        if not run.attempts or run.name not in self._state.waiting:
            return False
        return run.ready_time_ms > self._now_ms and run.attempts[-1].outcome in _FAILURES

    def _is_wanted(self, run: Run) -> bool:
        state, child = self._state, run.origin.child
        whole = run if child is None else state.runs.get(child.parent, run)
        if self._run not in ("", whole.name) or self._options.part not in ("", run.part_name):
            return False
        if not is_in(self._periods.of(run.job), whole.origin.period):
            return False
        return not (self._caller.is_hidden(state, run) or written_off.has_run(state, whole))
