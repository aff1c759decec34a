"""Indexes the jobs that have an alert, and the times at which alerts come due."""

from __future__ import annotations

import heapq

from tocsin_node.core.model import Job
from tocsin_node.core.store.book import OrderedSet


class Alerts:
    """The alerts of `must_succeed_within`, derived from the jobs."""

    __slots__ = ("_heap", "_jobs", "_watched", "raised")

    def __init__(self, jobs: dict[str, Job]) -> None:
        self._jobs = jobs
        self.raised: OrderedSet = {}  # jobs that have not succeeded in time
        self._watched: dict[str, int] = {}  # each job's current time in the heap
        self._heap: list[tuple[int, str]] = []  # may hold outdated times

    def next_ms(self) -> int | None:
        """Before this instant no alert is due (UTC milliseconds); None: never."""
        return self._heap[0][0] if self._heap else None

    def late_jobs(self, now_ms: int, limit: int) -> list[Job]:
        """At most `limit` jobs that have not succeeded in time, and of which no alert says so."""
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
        for job in found:  # until the alert is raised
            self.index(job)
        return found

    def index(self, job: Job) -> None:
        """A switch that is set back keeps its place, and moves when that comes up."""
        if job.watch is None or job.watch.alert_time_ms is None or job.deleted:
            self.raised.pop(job.name, None)
        else:
            self.raised[job.name] = None
        due_ms = job.alert_due_ms
        if due_ms is not None and due_ms < self._watched.get(job.name, due_ms + 1):
            self._watched[job.name] = due_ms
            heapq.heappush(self._heap, (due_ms, job.name))
