"""One job's due work and its two clocks, written from operations/blocked-jobs.md.

It follows runs as users are shown them. Other checks tie those to requests and handler calls.
"""

import math
from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

from tests.product_sim import site

DAY_MS = 86_400_000
# Work that is cancelled for any other reason is still due.
BY_A_PERSON = (
    "cancelled by request",
    "its job was resumed",
    "its backfill was cancelled",
    "a repair runs its times again",
    "handled before the restore",
)


class Success(NamedTuple):
    end_ms: int
    took_ms: int  # from its due time


@dataclass
class Unfinished:
    shown: object
    due_ms: int
    first_due_ms: int  # of any input that it has had
    assigned_ms: float = math.inf
    overtaken_ms: float = math.inf


class Excuses:
    """When work was paused, and when an outage or a shard move stopped it."""

    def __init__(self):
        self._pause_ends = {}  # by kind and name; infinite during the pause
        self._stops = defaultdict(list)  # by team

    def set_paused(self, scope, now_ms, *, is_paused):
        if is_paused:
            self._pause_ends[scope] = math.inf
        elif self._pause_ends.get(scope) == math.inf:
            self._pause_ends[scope] = now_ms

    def add_stop(self, team, from_ms, to_ms):
        stops = self._stops[team]
        while stops and stops[-1][1] >= from_ms:
            from_ms = min(from_ms, stops.pop()[0])
        stops.append((from_ms, to_ms))

    def resumed_ms(self, job, queue):
        scopes = ("JOB", job), ("QUEUE", queue), ("NAMESPACE", site.team_of(job))
        return max(self._pause_ends.get(scope, 0) for scope in scopes)

    def last_ms(self, job, queue):
        """When the last excuse ended."""
        ends = [to_ms for _, to_ms in self._stops[site.team_of(job)][-1:]]
        return max([self.resumed_ms(job, queue), *ends])

    def end_ms(self, job, queue, since_ms, length_ms):
        """When a clock passes an allowance. A resume restarts it, and a stop does not count."""
        since_ms = max(since_ms, self.resumed_ms(job, queue))
        end_ms = since_ms + length_ms
        for from_ms, to_ms in self._stops[site.team_of(job)]:
            if from_ms <= end_ms:
                end_ms += max(0, to_ms - max(from_ms, since_ms))
        return end_ms


class DueWork:
    def __init__(self, job, excuses, scale):
        self.job = job
        self.runs = {}  # without children
        self._excuses = excuses
        self._scale = scale
        self._dropped = {}  # since when work without a run is due, by trigger key
        self._superseded = {}  # by key: the first due time that its newest run may have taken over
        self._successes = []
        self._outcome_ms = 0
        self._running = set()  # with children
        self._ran_ms = 0  # when the last attempt ended

    @property
    def is_running(self):
        return bool(self._running)

    def drop(self, due_ms, now_ms, key=""):
        """A policy has skipped or replaced work."""
        is_paused = self._excuses.resumed_ms(self.job.name, self.job.template.queue) >= now_ms
        if due_ms <= now_ms and not is_paused:
            self._dropped[key] = min(due_ms, self._dropped.get(key, due_ms))

    def run_changed(self, shown, now_ms):
        if shown.lease:
            self._running.add(shown.name)
        elif shown.name in self._running:
            self._running.remove(shown.name)
            self._ran_ms = now_ms
        if shown.origin.child:
            return
        if shown.end_time_ms is None:
            self._follow(shown, now_ms)
        elif run := self.runs.pop(shown.name, None):
            self._end(run, shown, now_ms)

    def _follow(self, shown, now_ms):
        run, due_ms = self.runs.get(shown.name), max(shown.due_time_ms, now_ms)
        if run is None or shown.hand_retry_count > run.shown.hand_retry_count:
            run = Unfinished(shown, due_ms, due_ms)
        elif shown.due_time_ms != run.shown.due_time_ms:
            if shown.origin.key and shown.payload != run.shown.payload:
                self._drop_run(run, now_ms)
            run = Unfinished(shown, due_ms, min(due_ms, run.first_due_ms))
        self.runs[shown.name], run.shown = run, shown
        if shown.state == "LEASED":
            run.assigned_ms = min(run.assigned_ms, now_ms)
        elif not any(each.end_time_ms >= run.assigned_ms for each in shown.attempts):
            run.assigned_ms = math.inf  # A lease that is withdrawn was never an attempt.

    def _end(self, run, shown, now_ms):
        key = shown.origin.key
        run.first_due_ms = min(run.first_due_ms, self._superseded.get(key, math.inf))
        if shown.reason == "superseded by a newer run of its key":
            self._superseded[key] = run.first_due_ms
        elif not shown.origin.is_superseded:
            self._superseded.pop(key, None)
        if shown.state == "CANCELLED":
            self._cancel(run, shown, now_ms)
            return
        self._outcome_ms = now_ms
        for other in self.runs.values():
            if other.due_ms < run.first_due_ms:
                other.overtaken_ms = min(other.overtaken_ms, now_ms)
        if shown.state == "SUCCEEDED" and not shown.origin.only:
            replaced = self._dropped.values() if shown.origin.key else ()
            self._successes.append(Success(now_ms, now_ms - min([run.first_due_ms, *replaced])))
            self._dropped.clear()
        elif shown.state == "SUCCEEDED" and run.first_due_ms <= self._dropped.get("", 0):
            del self._dropped[""]  # A partial run settles what was skipped for it.

    def _cancel(self, run, shown, now_ms):
        if any(words in shown.reason for words in BY_A_PERSON):
            if shown.origin.key:
                self._dropped.pop(shown.origin.key, None)
            return
        excused_ms = self._excuses.last_ms(shown.job, shown.template.queue)
        if shown.reason != "start deadline passed" or excused_ms < (run.due_ms + now_ms) // 2:
            self._drop_run(run, now_ms)

    def _drop_run(self, run, now_ms):
        if self._excuses.resumed_ms(self.job.name, run.shown.template.queue) < now_ms:
            self.drop(run.due_ms, now_ms, run.shown.origin.key)

    def expiry(self):
        """When a clock first passes its allowance if nothing changes, which clock, and for what."""
        return min(self._expiries(), default=(math.inf, "", ""))

    def _expiries(self):
        job, end_ms = self.job, self._excuses.end_ms
        least_ms = max(self._scale.floor_ms, job.template.finish_within_ms)
        allowance_ms = max(least_ms, self._learned_ms())
        for what, queue, due_ms in self._due():
            since_ms = max(due_ms, self._outcome_ms)
            yield end_ms(job.name, queue, since_ms, allowance_ms), "no outcome", what
            if not (self._successes or self._running):
                since_ms = max(since_ms, self._ran_ms)
                yield end_ms(job.name, queue, since_ms, least_ms), "no attempt", what
        for name, run in self.runs.items():
            queue, passed_ms = run.shown.template.queue, run.overtaken_ms + allowance_ms // 10
            yield end_ms(job.name, queue, run.assigned_ms, allowance_ms), "unfinished", name
            yield end_ms(job.name, queue, passed_ms, allowance_ms), "overtaken", name

    def _due(self):
        job = self.job
        for name, run in self.runs.items():
            yield name, run.shown.template.queue, run.due_ms
        if self._dropped:
            yield "dropped work", job.template.queue, min(self._dropped.values())
        if job.due_time_ms is not None:
            yield "its next time", job.template.queue, job.due_time_ms

    def _learned_ms(self):
        """The most that the manual allows: three times the slowest recent success."""
        successes = self._successes
        if not successes:
            return self._scale.first_factor * self._scale.floor_ms
        while len(successes) > 3 and successes[0].end_ms < successes[-1].end_ms - 15 * DAY_MS:
            del successes[0]
        return 3 * max(each.took_ms for each in successes)
