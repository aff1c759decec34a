"""Tells the ticker when a job that has a backlog may have room for another run.

Such a job has no due time, so the ticker does not find it by itself.
"""

from collections.abc import Iterable

from tocsin_node.core.model import Job
from tocsin_node.planning import backlog
from tocsin_node.replica import Changes, Replica
from tocsin_node.runtime.slicing import TimeSlice

# Room usually appears when one of the job's own runs changes. This finds any other cause, such as a
# limit that is no longer full.
RECHECK_MS = 10_000
SCAN_STEP = 5_000  # jobs that one call reads, when a new leader looks for the backlogs


class Backlogs:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.names: dict[str, None] = {}  # the jobs that have a backlog, or had one
        self._to_check: dict[str, None] = {}
        self._unscanned: list[Job] | None = None  # None until the first call of `with_room`
        self._recheck_ms = 0  # on the elapsed clock

    @property
    def is_busy(self) -> bool:
        """Whether `with_room` has more to do at once."""
        return bool(self._to_check or self._unscanned)

    def note(self, jobs: Iterable[Job]) -> None:
        """Follows a change of some jobs."""
        for job in jobs:
            if job.due_time_ms is None and job.has_backlog:
                self.names[job.name] = self._to_check[job.name] = None

    def note_runs(self, changes: Changes) -> None:
        for name in changes.runs:
            if (job := name.rpartition("/")[0]) in self.names:
                self._to_check[job] = None

    def with_room(self) -> list[Job]:
        """Returns some of the jobs that can fire now. It stops when its time slice is used up."""
        state, clock = self._replica.state, self._replica.clock
        if self._unscanned is None:
            self._unscanned = list(state.jobs.values())
        if self.names and self._recheck_ms <= clock.elapsed_ms():
            self._recheck_ms = clock.elapsed_ms() + RECHECK_MS
            self._to_check.update(self.names)
        if not self.is_busy:
            return []
        self.note(self._unscanned[-SCAN_STEP:])
        del self._unscanned[-SCAN_STEP:]
        time_slice, found = TimeSlice(clock), []
        while self._to_check:
            name, _ = self._to_check.popitem()
            job = state.job(name)
            if job is None or job.paused or not job.has_backlog:
                self.names.pop(name, None)
            elif backlog.room(state, job):
                found.append(job)
            if time_slice.expired():
                break
        return found
