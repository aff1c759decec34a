"""One job's due work and its two signals, written from reference/problems.md.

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
    gap_ms: int  # the longest time for which it was due, and its job had no success
    work_ms: int  # its longest stretch between backoffs, or that of its longest part


@dataclass
class Unfinished:
    shown: object
    due_ms: int
    first_due_ms: int  # of any input that it has had
    assigned_ms: float = math.inf
    overtaken_ms: float = math.inf
    # For a parent: when a part last succeeded, and the longest gap and part so far.
    progress_ms: int = 0
    gap_ms: int = 0
    part_ms: int = 0

    @property
    def has_failed(self):
        shown = self.shown
        return shown.attempt_count > bool(shown.lease or shown.end_time_ms)

    @property
    def working_ms(self):
        """The latest time from which the manual may count its work, without its backoffs."""
        return self.shown.ready_time_ms if self.has_failed else self.assigned_ms

    def longest_work_ms(self, now_ms):
        shown = self.shown
        if shown.stage.snoozes or shown.release_count or self.assigned_ms == math.inf:
            return now_ms - self.first_due_ms
        attempts = [each.end_time_ms - each.start_time_ms for each in shown.attempts]
        return max([now_ms - self.working_ms, *attempts])


def _dismissed_parts(shown):
    family = shown.stage.family
    return int.from_bytes(family.dismissed).bit_count() if family else 0


class Excuses:
    """When work was paused, and when an outage or a shard move stopped it."""

    def __init__(self):
        self._pause_ends = {}  # by kind and name; infinite during the pause
        self._silence_ends = {}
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

    def set_silent(self, scope, until_ms):
        self._silence_ends[scope] = until_ms

    def resumed_ms(self, job, queue, run=None):
        """When the last pause ended that held a run, or work without one; infinite until then."""
        gates = ("QUEUE", queue), ("NAMESPACE", site.team_of(job))
        scopes = ("HOLD" if run else "JOB", job), *gates
        resumed_ms = max(self._pause_ends.get(scope, 0) for scope in scopes)
        if run and run.lease:
            resumed_ms = min(resumed_ms, run.lease.grant_time_ms)
        return resumed_ms

    def silence_end_ms(self, job):
        scopes = ("JOB", job.name), ("QUEUE", job.template.queue)
        scopes += (("NAMESPACE", site.team_of(job.name)),)
        return max(self._silence_ends.get(scope, 0) for scope in scopes)

    def last_ms(self, job, queue, run=None):
        """When the last excuse ended."""
        ends = [to_ms for _, to_ms in self._stops[site.team_of(job)][-1:]]
        return max([self.resumed_ms(job, queue, run), *ends])

    def end_ms(self, job, queue, run, since_ms, length_ms):
        """When a clock passes an allowance. A resume restarts it, and a stop does not count."""
        since_ms = max(since_ms, self.resumed_ms(job, queue, run))
        end_ms = since_ms + length_ms
        for from_ms, to_ms in self._stops[site.team_of(job)]:
            if from_ms <= end_ms:
                end_ms += max(0, to_ms - max(from_ms, since_ms))
        return end_ms


class DueWork:
    def __init__(self, job, excuses, scale):
        self.job = job
        self.runs = {}  # without children
        self.parts = {}
        self._excuses = excuses
        self._scale = scale
        self._dropped = {}  # since when work without a run is due, by trigger key
        self._superseded = {}  # by key: the first due time that its newest run may have taken over
        self._successes = []
        self._outcome_ms = 0  # of a run or a part
        self._run_outcome_ms = 0
        self._passed_ms = 0  # the latest start of an overtaken run's clock
        self._success_ms = 0  # of a run or a part
        self._failing_version = None  # the job's, if a run has failed since the last success
        self._running = set()  # with children
        self._ran_ms = 0  # when the last attempt ended

    @property
    def is_running(self):
        return bool(self._running)

    def drop(self, due_ms, now_ms, run=None):
        """A policy has skipped a time, or dropped a run."""
        queue, key = (run or self.job).template.queue, run.origin.key if run else ""
        is_paused = self._excuses.resumed_ms(self.job.name, queue, run) >= now_ms
        if due_ms <= now_ms and not is_paused:
            self._dropped[key] = min(due_ms, self._dropped.get(key, due_ms))

    def run_changed(self, shown, now_ms):
        if shown.lease:
            self._running.add(shown.name)
        elif shown.name in self._running:
            self._running.remove(shown.name)
            self._ran_ms = now_ms
        table = self.parts if shown.origin.child else self.runs
        if shown.end_time_ms is None:
            self._follow(table, shown, now_ms)
        elif run := table.pop(shown.name, None):
            run.shown = shown
            (self._end_part if shown.origin.child else self._end)(run, shown, now_ms)

    def forget(self, name):
        self.runs.pop(name, None)
        self.parts.pop(name, None)

    def _follow(self, table, shown, now_ms):
        run, due_ms = table.get(shown.name), max(shown.due_time_ms, now_ms)
        if run is None:
            run = Unfinished(shown, due_ms, due_ms)
        elif shown.hand_retry_count > run.shown.hand_retry_count:
            run = Unfinished(shown, due_ms, due_ms)
            if parent := shown.origin.child and self.runs.get(shown.origin.child.parent):
                self.runs[parent.shown.name] = Unfinished(parent.shown, now_ms, now_ms, now_ms)
        elif _dismissed_parts(shown) > _dismissed_parts(run.shown):
            run = Unfinished(shown, due_ms, due_ms)  # repair.md: its clocks start again.
        elif shown.due_time_ms != run.shown.due_time_ms:
            if shown.origin.key and shown.payload != run.shown.payload:
                self.drop(run.due_ms, now_ms, run.shown)
            run = Unfinished(shown, due_ms, min(due_ms, run.first_due_ms))
        table[shown.name], run.shown = run, shown
        if shown.state == "LEASED":
            run.assigned_ms = min(run.assigned_ms, now_ms)
        elif not any(each.end_time_ms >= run.assigned_ms for each in shown.attempts):
            run.assigned_ms = math.inf  # A lease that is withdrawn was never an attempt.

    def _end_part(self, part, shown, now_ms):
        parent = self.runs.get(shown.origin.child.parent)
        if parent is None or shown.state == "CANCELLED":
            return
        parent.part_ms = max(parent.part_ms, part.longest_work_ms(now_ms))
        if shown.state == "SUCCEEDED" and shown.part_name != "_list":
            since_ms = max(parent.progress_ms, parent.first_due_ms)
            parent.gap_ms = max(parent.gap_ms, now_ms - since_ms)
            parent.progress_ms = self._outcome_ms = self._success_ms = now_ms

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
        last_outcome_ms = self._run_outcome_ms
        self._outcome_ms = self._run_outcome_ms = now_ms
        if shown.state == "SUCCEEDED" and not shown.origin.only:
            replaced = self._dropped.values() if shown.origin.key else ()
            due_ms = min([run.first_due_ms, *replaced])
            gap_ms = max(run.gap_ms, now_ms - max(due_ms, last_outcome_ms, run.progress_ms))
            work_ms = run.part_ms if run.progress_ms else run.longest_work_ms(now_ms)
            self._successes.append(Success(now_ms, now_ms - due_ms, gap_ms, work_ms))
            self._dropped.clear()
            self._success_ms, self._failing_version = now_ms, None
        elif shown.state == "FAILED":
            self._failing_version = self.job.version
        self._overtake(run, now_ms)

    def _overtake(self, run, now_ms):
        """The clocks start up to a tenth of the allowance later, even if that then shrinks."""
        self._passed_ms = max(self._passed_ms, now_ms + self._allowance_ms() // 10)
        for other in self.runs.values():
            if other.due_ms < run.first_due_ms:
                other.overtaken_ms = min(other.overtaken_ms, self._passed_ms)

    def _cancel(self, run, shown, now_ms):
        if shown.reason == "dismissed" or any(words in shown.reason for words in BY_A_PERSON):
            if shown.origin.key:
                self._dropped.pop(shown.origin.key, None)
            return
        excused_ms = self._excuses.last_ms(shown.job, shown.template.queue, shown)
        if shown.reason != "start deadline passed" or excused_ms < (run.due_ms + now_ms) // 2:
            self.drop(run.due_ms, now_ms, shown)

    def expiry(self):
        """When a clock first passes its allowance if nothing changes, which clock, and for what."""
        return min(self._expiries(), default=(math.inf, "", ""))

    def _expiries(self):
        yield from self._stops()
        for name, run in (*self.runs.items(), *self.parts.items()):
            for end_ms, clock in self._slow(run):
                yield end_ms, clock, name

    def _stops(self):
        """The time to report a stop depends on the gaps between successes, not on slow runs."""
        gap_ms = self._allowance_ms(lambda each: max(each.gap_ms, each.work_ms))
        for what, shown, due_ms in self._due():
            since_ms = max(due_ms, self._outcome_ms)
            allowance_ms = self._allowance_ms() if self._retries_alone(what) else gap_ms
            yield self._end_ms(shown, since_ms, allowance_ms), "no outcome", what
            if not (self._successes or self._running):
                since_ms = max(since_ms, self._ran_ms)
                yield self._end_ms(shown, since_ms, self._least_ms()), "no attempt", what

    def _due(self):
        """The work that shows a stop. A run that started before the last outcome does not."""
        for name, run in self.runs.items():
            if max(run.assigned_ms, run.progress_ms) >= self._outcome_ms:
                yield name, run.shown, run.due_ms
        if self._dropped:
            yield "dropped work", None, min(self._dropped.values())
        if self.job.due_time_ms is not None:
            yield "its next time", None, self.job.due_time_ms

    def _retries_alone(self, name):
        """Whether it is the oldest failing trigger of a job that allows overlap."""
        run = self.runs.get(name)
        if run is None or not run.has_failed or run.shown.origin.period:
            return False
        due = (self.runs[what] for what, shown, _ in self._due() if shown)
        is_oldest = run.due_ms <= min(each.due_ms for each in due)
        return is_oldest and run.shown.template.overlap.name in ("ALLOW", "PER_KEY")

    def _slow(self, run):
        shown, whole_ms = run.shown, self._allowance_ms()
        if shown.origin.child and not (shown.attempt_count or shown.stage.snoozes):
            return  # A part that was only handed back has not run. Its parent's clock covers it.
        if not shown.is_parent:
            work_ms = self._allowance_ms(lambda each: each.work_ms)
            yield self._end_ms(shown, run.working_ms, work_ms), "slow"
        since_ms = max(run.progress_ms, self._excused_to_ms(run))
        yield self._end_ms(shown, max(run.assigned_ms, since_ms), whole_ms), "unfinished"
        yield self._end_ms(shown, max(run.overtaken_ms, since_ms), whole_ms), "overtaken"

    def _excused_to_ms(self, run):
        """Until when the successes of other runs excuse a run's backoff, or those of its parts."""
        if run.shown.is_parent:
            name = run.shown.name
            parts = [each for each in self.parts.values() if each.shown.origin.child.parent == name]
            return min(map(self._excused_to_ms, parts), default=0)
        if not run.has_failed or self._success_ms < run.due_ms:
            return 0
        is_resting = self.job.due_time_ms is not None and not self.job.paused
        return (
            math.inf
            if is_resting and self._failing_version != self.job.version
            else self._success_ms
        )

    def _end_ms(self, shown, since_ms, length_ms):
        queue = (shown or self.job).template.queue
        end_ms = self._excuses.end_ms(self.job.name, queue, shown, since_ms, length_ms)
        return max(end_ms, self._excuses.silence_end_ms(self.job))

    def _least_ms(self):
        return max(self._scale.floor_ms, self.job.template.finish_within_ms)

    def _allowance_ms(self, length_ms=lambda each: each.took_ms):
        """The most that the manual allows: three times the longest of the recent successes."""
        successes, scale = self._successes, self._scale
        if not successes:
            return max(self._least_ms(), scale.first_factor * scale.floor_ms)
        while len(successes) > 3 and successes[0].end_ms < successes[-1].end_ms - 15 * DAY_MS:
            del successes[0]
        return max(self._least_ms(), 3 * max(map(length_ms, successes)))
