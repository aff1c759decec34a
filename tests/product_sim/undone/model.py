"""The work that is undone, from requests and handler calls alone.

It follows the manual's table of what enters the list, and imports nothing from the product.
Requests are made only while the cluster is at rest, and `settle` is called before each one.
Where the manual allows either answer, an entry is uncertain, and the list decides.
"""

from bisect import bisect_right
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from croniter import croniter

from tests.product_sim.undone.jobs import FIXED_PARTS

LISTING = "_list"
SHORTEST_ALLOWANCE = timedelta(minutes=30)
KEPT_AFTER_PRUNE = timedelta(days=30)
RESULTS_KEPT = timedelta(days=30)  # of a job that no other job needs


class Times:
    """The times of a cron expression from an instant on, as croniter computes them."""

    def __init__(self, cron, start):
        self._croniter = croniter(cron, start)
        self._known = [self._croniter.get_next(datetime)]

    def next_after(self, instant):
        while self._known[-1] <= instant:
            self._known.append(self._croniter.get_next(datetime))
        return self._known[bisect_right(self._known, instant)]

    def between(self, after, until):
        """The times after the first instant, up to and including the second."""
        self.next_after(until)
        return self._known[bisect_right(self._known, after) : bisect_right(self._known, until)]


@dataclass
class Entry:
    """Why a piece of work is on the list.

    Attributes:
        quiet: None if it may be either.
        is_certain: False if the list may also lack it.
    """

    why: str
    since: datetime
    quiet: bool | None = False
    is_certain: bool = True
    latest_only: bool = False
    before_upgrade: bool = False


@dataclass(eq=False)
class Work:
    """One scheduled time of a job, or one triggered run."""

    job: str
    time: datetime | None
    run: str = ""  # the name of its newest run
    key: str = ""  # of a timer
    calls: dict = field(default_factory=dict)  # the newest of each part
    parts: set = field(default_factory=set)  # "" for a run that has none
    finished: set = field(default_factory=set)  # the parts that succeeded or were dismissed
    entry: Entry | None = None
    hidden: Entry | None = None  # of a replaced trigger, while its job has `cancel_running`
    is_due: bool = False  # it has had no call, and nothing has been decided about it
    is_done: bool = False  # it has succeeded, perhaps with tolerated parts
    was_tolerated: bool = False  # it has had a success with tolerated parts
    is_stuck: bool = False  # the list showed it as stuck when it was last read
    is_failing: bool = False  # likewise, as running with failed parts
    is_retried: bool = False  # the list showed it as being retried when it was last read
    is_superseded: bool = False  # its key was cancelled
    is_written_off: bool = False
    may_await_repair: bool = False
    may_be_restarted: bool = False  # it was stuck when its team asked for a repair in this step
    request: str = ""  # "cancel" or "dismiss", perhaps with " part", until the run has ended
    change_number: int = 0  # orders the results that `settle` has yet to see
    due_since: datetime | None = None
    first_start: datetime | None = None

    def __str__(self):
        return f"{self.job} at {self.time:%F %R}" if self.time else self.run

    @property
    def unfinished(self):
        return self.parts - self.finished

    @property
    def running(self):
        return [call for call in self.calls.values() if call.result == "running"]

    @property
    def active(self):
        """The calls that are running, or that another attempt will follow."""
        return [call for call in self.calls.values() if call.result in ("running", "interrupted")]

    @property
    def is_active(self):
        return bool(self.active)


class JobModel:
    """A job's name, through edits, deletions and returns."""

    def __init__(self, spec, now):
        self.spec = spec
        self.work = {}  # by scheduled time, or by the name of a triggered run
        self.decided_until = now
        self.is_paused = False
        self.is_silent = False
        self.deleted_at = None
        self.is_retired = False  # a prune removed it at `deleted_at`, but it keeps its rows
        self.returned_at = None
        self.results_since = now  # A deletion erases the results of earlier times.
        self.newest_success = None  # a scheduled time
        # By kind, the rows that only count the entries beyond a bound. They stay until dismissed.
        self.counts = {}
        self.slowest = timedelta(0)  # of its successes, from the first call to the last
        self.lost_triggers = False  # it was deleted with failed triggered runs

    @property
    def is_busy(self):
        return any(work.is_active for work in self.work.values())

    @property
    def entered(self):
        return [work for work in self.work.values() if work.entry]

    def at(self, time):
        return self.work.setdefault(time, Work(self.spec.name, time))

    def of_run(self, run):
        return self.work.setdefault(run, Work(self.spec.name, None, run))


class Model:
    def __init__(self, cron, now):
        """`cron` is the schedule of all jobs that have one, and `now` returns the time."""
        self.jobs = {}
        self.is_upgraded = True
        self.forgets_results = False  # With low bounds, an upstream success can become unknown.
        self.clocks_since = now()  # the end of the last outage, before which no time need count
        self.schedule = Times(cron, now())
        self._now = now
        self._change_count = 0

    def present(self, team=None):
        """The jobs that exist, each after its upstream job."""
        jobs = (job for job in self.jobs.values() if job.deleted_at is None)
        return [job for job in jobs if team in (None, job.spec.team)]

    def with_rows(self, team=None):
        """The jobs that exist or are retired."""
        jobs = (job for job in self.jobs.values() if job.deleted_at is None or job.is_retired)
        return [job for job in jobs if team in (None, job.spec.team)]

    def times(self, first, last):
        return self.schedule.between(first - timedelta(seconds=1), last)

    def covered_by(self, call):
        job = self.jobs[call.job]
        if call.first is None:
            return [job.of_run(call.run)]
        return [job.at(time) for time in self.times(call.first, call.last)]

    def followers(self, job):
        return [each for each in self.present() if each.spec.upstream == job.spec.name]

    def is_latest_only(self, job):
        spec = job.spec
        if spec.latest_only is not None:
            return spec.latest_only
        is_followed = any(each.spec.upstream == spec.name for each in self.with_rows())
        return not (spec.wants_every_time or spec.upstream or is_followed)

    def lacks_input(self, job, work):
        """Whether it needs a time that has not succeeded."""
        if not job.spec.needs or work.time is None:
            return False
        needed = self.jobs[job.spec.needs].work.get(work.time)
        return not (needed and needed.is_done)

    def may_lack_result(self, job, work):
        """Whether the needed result can have expired, or later ones can have displaced it."""
        upstream = self.jobs.get(job.spec.upstream)
        was_deleted = job.spec.needs and work.time and job.returned_at
        if was_deleted and work.time < job.returned_at - RESULTS_KEPT:
            return True
        if not (self.forgets_results and upstream and work.time):
            return False
        return any(each.time and each.time > work.time for each in upstream.work.values())

    # Handler calls

    def started(self, call):
        spec = self.jobs[call.job].spec
        if spec.overlap == "cancel_running":
            self._replace_interrupted(call)
        for work in self.covered_by(call):
            if spec.after_any and work.change_number and not work.unfinished:
                # The upstream job's next end repeats a success that `settle` has not seen yet.
                self._conclude(self.jobs[call.job], work)
            if call.part == LISTING and work.run != call.run:  # A new run has its own list.
                work.parts, work.finished = set(), set()
            if work.entry and not (work.entry.is_certain or work.calls) and spec.needs:
                work.entry = None  # It has not given up on its needs after all.
            work.first_start = work.first_start or call.start
            work.run, work.is_due, work.is_written_off = call.run, False, False
            work.calls[call.part] = call
            work.due_since = work.due_since or call.start
            if call.part == LISTING:
                work.parts.add(LISTING)
            elif spec.parts != "listed":
                work.parts = set(FIXED_PARTS) if spec.parts else {""}
            if spec.after_any:
                work.finished.clear()

    def _replace_interrupted(self, new):
        for work in self.jobs[new.job].work.values():
            self._cancel_interrupted(work, except_run=new.run)

    def _cancel_interrupted(self, work, except_run=""):
        """A run or part that waits for its next attempt gets no call when it is cancelled."""
        for call in work.calls.values():
            if call.result == "interrupted" and call.run != except_run:
                call.result = "cancelled"
                self.ended(call)

    def ended(self, call):
        self._change_count += 1
        for work in self.covered_by(call):
            work.change_number = self._change_count
            if call.result == "succeeded":
                work.finished.add(call.part)
                work.parts.update(call.names)
            is_dismissed = work.request == "dismiss" or call.part in work.finished
            # repair.md: a run with tolerated parts succeeds again, whatever their retries do.
            is_tolerated = work.entry and work.entry.why == "tolerated"
            goes_on = is_tolerated or (work.request == "cancel part" and work.running)
            if call.result == "cancelled" and work.is_stuck and not (is_dismissed or goes_on):
                # A repair may start the run again before `settle` sees that it has ended.
                job = self.jobs[call.job]
                # A replaced run is listed only if it is for a time that matters.
                may_be_replaced = job.spec.overlap == "cancel_running" and not work.request
                is_certain = not may_be_replaced or bool(work.time and not self.is_latest_only(job))
                quiet = None if may_be_replaced and self._is_skip_quiet(job) is not False else False
                self._enter(job, work, "cancelled while stuck", quiet=quiet, is_certain=is_certain)
            elif call.result == "interrupted" and work.may_be_restarted and not work.entry:
                # The attempt may have lost its lease before the repair's cancellation reached it.
                self._enter(self.jobs[call.job], work, "cancelled while stuck", is_certain=False)

    # Requests

    def deployed(self, team, specs):
        now, names = self._now(), {spec.name for spec in specs}
        for job in self.present(team):
            if job.spec.name not in names:
                job.deleted_at = now
        returned = []
        for spec in specs:
            job = self.jobs.setdefault(spec.name, JobModel(spec, now))
            job.spec = spec  # No edit changes the schedule, so a paused job keeps its due times.
            self._show_or_hide_replaced(job)
            if job.deleted_at:
                returned.append((job, job.deleted_at))
                job.deleted_at = None
        for job, deleted_at in returned:
            self._return(job, deleted_at)

    def _show_or_hide_replaced(self, job):
        for work in job.work.values():
            if job.spec.overlap != "cancel_running":
                work.entry, work.hidden = work.entry or work.hidden, None
            elif work.entry and work.entry.why == "replaced":
                work.entry, work.hidden = None, work.entry

    def paused(self, name, *, is_silent):
        self.jobs[name].is_paused = True
        self.jobs[name].is_silent = is_silent

    def resumed(self, name, *, skip):
        job = self.jobs[name]
        job.is_paused = job.is_silent = False
        if skip:
            job.decided_until = self._now()
        self._catch_up(job)

    def recovered_from_outage(self):
        self.clocks_since = self._now()
        for job in self.present():
            if not job.is_paused:
                self._catch_up(job)

    def repair_requested(self, team):
        """A run does not give up on its needs while a repair works on them."""
        for job in self.present(team):
            for work in job.work.values():
                work.may_await_repair |= work.is_due and self.lacks_input(job, work)
                work.may_be_restarted = work.is_stuck
                if work.is_failing and not work.entry:
                    self._enter(self.jobs[work.job], work, "failed", is_certain=False)

    def triggered(self, name, run, key=""):
        """No job has `per_key`, so a newer run settles no earlier one of its key."""
        work = self.jobs[name].of_run(run)
        work.key = key
        work.is_superseded = False
        work.due_since = self._now()

    def key_settled(self, name, key):
        for work in self.jobs[name].work.values():
            if work.key == key:
                work.is_superseded = True
                work.entry = None

    def cancelled(self, work, *, only_part=False):
        job = self.jobs[work.job]
        for each in self._of_same_run(work):
            each.request = "cancel part" if only_part else "cancel"
        if not only_part:
            self._cancel_interrupted(work)
        if work.is_due:
            work.is_due = False
            if work.is_stuck or not self.is_latest_only(job):
                self._enter(job, work, "cancelled")
            self._release_followers(job, work)

    def retry_cancelled(self, work):
        """The run had ended, and was retried. It is cancelled before its next call."""
        job = self.jobs[work.job]
        is_listed = work.entry and not work.entry.before_upgrade
        if work.time and not (is_listed or work.is_done or self.is_latest_only(job)):
            self._enter(job, work, "cancelled")

    def dismissed(self, work, *, stops):
        """`stops`: the request names the run, and so stops it even if it is no repair."""
        is_repair = work.entry is not None and (work.is_active or work.is_retried)
        work.is_written_off |= work.entry is not None
        work.entry = work.hidden = None
        if is_repair or (stops and (work.is_stuck or work.is_active)):
            work.request, work.is_due, work.is_written_off = "dismiss", False, True
            self._cancel_interrupted(work)

    def part_dismissed(self, name, part, rows):
        """`rows` show which runs have lost the names of their parts, and which await a retry."""
        job = self.jobs[name]
        nameless_runs = {row.run for row in rows if row.part_count and not row.parts}
        retried_runs = {row.run for row in rows if row.running}
        unfinished = (row for row in rows if row.kind in ("stuck", "failing"))
        blaming_runs = {row.run for row in unfinished if part in row.parts}
        naming_runs = {row.run for row in rows if part in row.parts}
        for work in job.work.values():
            is_stopped = work.run in blaming_runs
            is_named = work.entry and not (work.entry.before_upgrade or work.run in nameless_runs)
            if work.is_active and work.run not in naming_runs:
                is_named = False  # The entry is from before this part existed.
            if part in work.unfinished and (is_named or is_stopped):
                work.finished.add(part)
                if work.unfinished and work.run in retried_runs and not work.is_active:
                    continue  # Its retry has yet to start.
                if not (work.is_active or work.request):
                    work.request = "dismiss part"  # Its cancelled parts may now be tolerated.
                self._change_count += 1
                work.change_number = self._change_count

    # Conclusions

    def settle(self):
        """Decides what has become of the work since the last request."""
        for job in self.present():
            if not job.is_paused:
                self._come_due(job)
            ended = [work for work in job.work.values() if work.change_number]
            for work in sorted(ended, key=lambda work: work.change_number):
                if not work.is_active:
                    work.change_number = 0
                    self._conclude(job, work)
            for work in [work for work in job.work.values() if work.is_due]:
                self._wait_or_skip(job, work)
            for work in job.work.values():
                work.may_be_restarted = False

    def _come_due(self, job):
        """Returns the new scheduled times that have had no call."""
        now, after = self._now(), job.decided_until
        job.decided_until = now
        times = self.schedule.between(after, now) if job.spec.cron else ()
        due = [work for work in map(job.at, times) if not work.calls]
        for work in due:
            work.is_due = True
            work.due_since = work.time
        return due

    def _catch_up(self, job):
        for work in self._come_due(job):
            work.due_since = self._now()
            if job.spec.misfire == "skip":
                self._skip(job, work)

    def _wait_or_skip(self, job, work):
        if self.lacks_input(job, work):
            self._await_input(job, work, is_certain=not work.may_await_repair)
        elif job.spec.needs and self.may_lack_result(job, work):
            self._await_input(job, work, is_certain=False)
        elif not self._queues(job):
            self._skip(job, work)

    def _queues(self, job):
        """Whether a due time waits for the job's active run.

        Under `cancel_running`, an older waiting run can start ahead of a time that is already due.
        """
        return job.is_busy and job.spec.overlap in ("queue_one", "queue_all", "cancel_running")

    def _await_input(self, job, work, *, is_certain):
        timeout, now = timedelta(hours=job.spec.needs_timeout_h), self._now()
        needed = self.jobs[job.spec.needs].work.get(work.time)
        # pipelines.md: an input that fires late, as after a pause, moves the timeout's start.
        starts = work.due_since, self.clocks_since, needed and needed.due_since
        is_over = now >= max(filter(None, starts)) + timeout + timedelta(minutes=1)
        if is_over and is_certain:
            work.is_due = False
            self._enter(job, work, "failed")
        elif now >= work.time + timeout and work.entry is None and not work.is_written_off:
            self._enter(job, work, "failed", is_certain=False)

    def _skip(self, job, work):
        work.is_due = False
        if not self.is_latest_only(job):
            self._enter(job, work, "skipped", quiet=self._is_skip_quiet(job))

    def _is_skip_quiet(self, job):
        needing = [each for each in self.with_rows() if each.spec.needs == job.spec.name]
        if job.spec.wants_every_time:
            return False
        if needing and all(each.is_paused or each.is_retired for each in needing):
            return None  # A run will need it.
        return not needing

    def _conclude(self, job, work):
        request = work.request
        work.request = ""
        left = work.unfinished
        has_success = any(
            call.result == "succeeded" and call.part != LISTING for call in work.calls.values()
        )
        is_tolerated = has_success and len(left) <= job.spec.tolerate
        results = {work.calls[part].result for part in left if part in work.calls}
        is_replaced = "cancelled" in results and not request
        if is_replaced and work.time is None and not (work.entry and work.entry.is_certain):
            work.hidden = Entry("replaced", self._now(), quiet=True) if self.is_upgraded else None
        elif "cancelled" not in results:
            work.hidden = None
        if not left or (is_tolerated and not is_replaced and request not in ("cancel", "dismiss")):
            self._succeed(job, work)
            return
        if request != "dismiss part":  # That run had ended, and has not ended again.
            self._release_followers(job, work)
        if request == "dismiss":
            return
        if work.entry and work.entry.why == "tolerated":
            work.entry.quiet = None
        elif results == {"failed"}:
            self._enter(job, work, "failed")
        elif work.entry:
            if work.entry.quiet:
                work.entry.quiet = None  # Somebody has asked for it, and that run was stopped.
        elif work.time and not self.is_latest_only(job):
            quiet = not request and self._is_skip_quiet(job)
            self._enter(
                job, work, "cancelled", quiet=None if quiet and "failed" in results else quiet
            )
        elif "failed" in results or (not request and self._may_have_been_stuck(work)):
            self._enter(job, work, "cancelled", is_certain=False)

    def _may_have_been_stuck(self, work):
        return any(self._now() - call.start >= SHORTEST_ALLOWANCE for call in work.calls.values())

    def _succeed(self, job, work):
        was_done, work.is_done, work.entry = work.is_done, True, None
        for call in work.calls.values():
            # Before the upgrade, a hang that was cancelled and tolerated counts as a slow success.
            counts_whole = call.result == "cancelled" and not self.is_upgraded
            last = self._now() if counts_whole else call.start
            job.slowest = max(job.slowest, last - work.first_start)
        if work.time:
            job.newest_success = max(work.time, job.newest_success or work.time)
        for other in [each for each in job.entered if each.entry.latest_only]:
            newest = max(each.time for each in self._of_same_run(other))  # They share one row.
            if newest <= (work.time or work.due_since):
                other.entry = None
            elif work.time is None:
                other.entry.is_certain = False  # The trigger is older, but has run since.
        is_listed = job.spec.parts == "listed"
        if work.unfinished and work.time and is_listed and not self.is_latest_only(job):
            work.was_tolerated = True
            self._enter(job, work, "tolerated", quiet=True)
        if not was_done:
            self._release_followers(job, work)

    def _release_followers(self, job, work):
        """Makes the time due in the jobs that run after this end."""
        for follower in self.followers(job):
            spec = follower.spec
            if work.time and spec.after and (work.is_done or (spec.after_any and work.calls)):
                own = follower.at(work.time)
                own.is_due = not own.calls

    def _enter(self, job, work, why, *, quiet=False, is_certain=True):
        if work.entry and work.entry.is_certain and not work.entry.before_upgrade:
            work.entry.why, work.entry.quiet = why, quiet
            return
        entry = work.entry = Entry(why, self._now(), quiet, is_certain)
        entry.latest_only = bool(work.time) and self.is_latest_only(job)
        is_repeated = job.spec.after_any and work.is_done
        if is_repeated or work.is_superseded:
            entry.is_certain = False
        if not self.is_upgraded:
            entry.before_upgrade, entry.quiet, entry.is_certain = True, None, False
        if entry.latest_only:
            self._keep_newest(job, work)

    def _keep_newest(self, job, work):
        if job.newest_success and job.newest_success > work.time:
            work.entry.is_certain = False  # That success came first, but may count.
        entered = [each for each in job.entered if each.entry.latest_only]
        newest = max(entered, key=lambda each: each.time)
        for each in entered:
            if each is newest:
                continue
            if each.run == newest.run or not newest.entry.is_certain:
                each.entry.is_certain = False
            else:
                each.entry = None

    def _of_same_run(self, work):
        others = self.jobs[work.job].work.values()
        return [each for each in others if each is work or (work.run and each.run == work.run)]

    # Deletions

    def removed(self, job, *, is_retired):
        """Follows a job's removal. Returns the work that its deletion has wrongly lost."""
        job.is_retired = is_retired
        if is_retired:
            for work in job.entered:
                work.entry.is_certain &= not work.entry.latest_only
            return []
        job.results_since = self._now()
        # deleting.md: a deletion takes the failed triggered runs. They return as a count.
        had_dropped = job.counts.pop("dropped", None) is not None
        job.lost_triggers |= had_dropped or any(work.time is None for work in job.entered)
        listed = [work for work in job.entered if not work.entry.latest_only]
        return [work for work in listed if work.entry.is_certain and work.entry.quiet is False]

    def _return(self, job, deleted_at):
        now = job.decided_until = job.returned_at = self._now()
        is_remembered = job.is_retired or now - deleted_at < KEPT_AFTER_PRUNE
        job.is_retired = False
        for entry in filter(None, (work.entry or work.hidden for work in job.work.values())):
            entry.is_certain &= is_remembered
        if not is_remembered:
            job.counts = {}
        upstream = self.jobs.get(job.spec.after)
        if self.is_latest_only(job) or not (job.spec.cron or upstream):
            return
        for time in self.schedule.between(deleted_at, now):
            was_due = upstream is None or upstream.at(time).is_done
            self._enter(job, job.at(time), "gap", is_certain=is_remembered and was_due)
