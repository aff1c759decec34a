"""Indexes the jobs that have an alert, and the times at which alerts come due."""

import heapq
from collections import Counter
from dataclasses import dataclass

from tocsin_node.core.model import Job, namespace_of
from tocsin_node.core.store.run_index import OrderedSet

CAUSE_LENGTH_MAX = 300  # characters


@dataclass(frozen=True, slots=True)
class PlanFailure:
    """Why the leader cannot plan a job, and since when (UTC milliseconds)."""

    job: Job  # the job's record at the time when planning failed
    cause: str
    time_ms: int

    @property
    def message(self) -> str:
        return f"the leader cannot plan this job: {self.cause}"


class Alerts:
    """The jobs that have an alert. There are two kinds.

    `raised` holds the jobs that missed their `must_succeed_within` deadline. It is derived from the
    replicated jobs.

    `unplannable` holds the jobs whose next time the leader failed to compute. It is local to the
    leader, because the failure depends on the leader's release and time zone data. It is not in
    snapshots, and no command may read it. Such a job stays due, so the next leader either plans it
    or raises the alert again.
    """

    __slots__ = ("_heap", "_jobs", "_watched", "raised", "raised_by_namespace", "unplannable")

    def __init__(self, jobs: dict[str, Job]) -> None:
        self._jobs = jobs
        self.raised: OrderedSet = {}  # jobs that have not succeeded in time
        self.raised_by_namespace: Counter[str] = Counter()
        self.unplannable: dict[str, PlanFailure] = {}  # by job, oldest first
        self._watched: dict[str, int] = {}  # by job, the time of its valid entry in `_heap`
        self._heap: list[tuple[int, str]] = []  # (alert time, job); may hold outdated entries

    def has(self, name: str) -> bool:
        """Whether a job has missed its success deadline or cannot be planned."""
        return name in self.raised or name in self.unplannable

    def count(self) -> int:
        """The number of jobs that have missed their success deadline or cannot be planned."""
        both = self.raised.keys() & self.unplannable.keys()
        return len(self.raised) + len(self.unplannable) - len(both)

    def plan_failed(self, job: Job, cause: str | Exception, now_ms: int) -> bool:
        """Raises or updates a job's planning alert. Returns whether the alert is new."""
        if isinstance(cause, Exception):
            cause = f"{type(cause).__name__}: {cause}"
        cause = " ".join(cause.split())[:CAUSE_LENGTH_MAX]
        before = self.unplannable.get(job.name)
        since_ms = now_ms if before is None else before.time_ms
        self.unplannable[job.name] = PlanFailure(job, cause, since_ms)
        return before is None

    def next_ms(self) -> int | None:
        """The earliest time at which an alert may be due (UTC milliseconds); None: never."""
        return self._heap[0][0] if self._heap else None

    def late_jobs(self, now_ms: int, limit: int) -> list[Job]:
        """At most `limit` jobs whose success deadline has passed, and that have no alert yet."""
        found: list[Job] = []
        while self._heap and self._heap[0][0] <= now_ms and len(found) < limit:
            queued_ms, name = heapq.heappop(self._heap)
            if self._watched.get(name) != queued_ms:
                continue
            del self._watched[name]
            job = self._jobs.get(name)
            due_ms = None if job is None else job.alert_due_ms
            if job is None or due_ms is None:
                continue
            if due_ms <= now_ms:
                found.append(job)
            else:
                self.index(job)
        for job in found:  # keep them indexed until their alerts are raised
            self.index(job)
        return found

    def clear(self, name: str) -> None:
        if name in self.raised:
            del self.raised[name]
            self.raised_by_namespace[namespace_of(name)] -= 1

    def index(self, job: Job) -> None:
        """Updates the indexes for a job's alert and success deadline.

        If the deadline has moved later, the heap keeps the old time. `late_jobs` indexes the job
        again when that time passes.
        """
        if job.watch is None or job.watch.alert_time_ms is None or job.deleted:
            self.clear(job.name)
        elif job.name not in self.raised:
            self.raised[job.name] = None
            self.raised_by_namespace[namespace_of(job.name)] += 1
        due_ms = job.alert_due_ms
        if due_ms is not None and due_ms < self._watched.get(job.name, due_ms + 1):
            self._watched[job.name] = due_ms
            heapq.heappush(self._heap, (due_ms, job.name))
