"""A record of every job, run and scheduled time that forgets nothing.

The log gives the order in which runs were created and ended. The ledger, the stored results and the
records of repairs are never read, because they are what is being tested.
"""

import math
import pickle
from collections import defaultdict
from dataclasses import dataclass, field
from unittest import mock

from tests.product_sim import site
from tests.product_sim.long import schedules
from tests.product_sim.model import ENDS
from tests.product_sim.replicas import _Table
from tests.scheduler_sim.process import Host
from tocsin_node.core import snapshot
from tocsin_node.core.store import state as store
from tocsin_node.replica import apply_payloads


@dataclass(eq=False)
class Time:
    """A scheduled time that has fired, or that an `after` job has inherited."""

    job: str
    ms: int
    result: str = "skipped"  # or the state of the run that ended last
    unfinished: list = field(default_factory=list)  # runs
    is_plain: bool = True  # it has had one run, for it alone, which did not fail
    is_covered: bool = False  # a run has had it among other times
    cover_ms: float = math.inf  # the first time of such a run, where their result is stored
    ran_again: bool = False  # `result` is that of a new run for this time alone
    end_index: int = 0
    input_index: int = 0  # when the run that gave the result was released
    awaited_index: int = 0  # the last repair that found a run waiting for its failed backfill
    expected_index: int = 0  # the last repair that began while it had a pending run
    handled_index: int = 0  # when `--skip-until` took it from a run
    skip_index: int = 0  # when a policy dropped it
    by_backfill: dict = field(default_factory=dict)  # its result in each backfill or repair

    def __repr__(self):
        return f"{self.job} at {schedules.text(self.ms)} ({self.state})"

    @property
    def state(self):
        """A result of its own stands while the run that merely covers the time is unfinished."""
        runs = self.unfinished
        if runs and self.ran_again:
            runs = [run for run in runs if run.shown.nominal_time_ms in (None, self.ms)]
        return "unfinished" if runs else self.result

    @property
    def has_handled_retry(self):
        """It is shown as handled while that run is stored, and afterwards with its old result."""
        return self.handled_index > self.end_index > 0

    @property
    def is_awaited(self):
        return self.awaited_index > self.end_index


@dataclass(eq=False)
class Life:
    """A job from its creation to its deletion."""

    name: str
    uid: int
    create_ms: int
    mark_ms: int
    is_after: bool = False
    paused: bool = False
    has_backlog: bool = False
    first_ms: int = 0  # its first creation, if it came back from a backup
    deleted_ms: int = 0  # up to when a deleted job of its name had fired
    returned_ms: int = 0  # its creation, if a job of its name was deleted before
    owed_ms: set = field(default_factory=set)  # the times that such a job had left undone
    times: dict = field(default_factory=dict)
    versions: dict = field(default_factory=dict)  # when each was stored
    triggers_ms: list = field(default_factory=list)  # due times of runs with no scheduled time
    done_parts: dict = field(default_factory=dict)  # by run, which a repair can rebuild
    last_runs: list = field(default_factory=list)  # that ended in the same entry


@dataclass(eq=False)
class Run:
    life: Life
    shown: object  # its record
    times: list = field(default_factory=list)
    is_first: bool = True  # neither a backfill nor a retry
    queue_ms: int = 0  # when it was created or retried
    queue_index: int = 0
    input_index: int = 0
    done_parts: set = field(default_factory=set)  # for which a handler has returned

    def __repr__(self):
        return self.shown.name

    @property
    def state(self):
        return str(self.shown.state)


class History:
    def __init__(self, sim):
        self.index = 0
        self.jobs, self.runs = {}, {}  # that are stored
        self.repairs = {}  # the name of the user who began each, by its log index
        self.restores_ms = []
        self.restore_index = 0
        self.requests = []  # that have no answer yet
        self.starts = []  # the run of each call of a handler
        self.ended = []  # the runs that this entry has ended
        self._lives = {}  # the newest of each name
        self._stored = []
        self._sim, self._host = sim, Host(sim.world)
        self._watch(store.State)

    @property
    def now_ms(self):
        return self._host.wall_ms()

    def asked(self, *methods):
        return next((each for each in self.requests if each.method in methods), None)

    def inputs(self, time):
        """The upstream times that a time needs. Those that have not fired are `not_due`."""
        job = self._sim.jobs[time.job]
        for need in job.needs:
            life, every = self.jobs.get(need.job), schedules.times_of(self._sim.jobs[need.job])
            for ms in schedules.needed(job, time.ms, need, every):
                if life is None:
                    yield Time(need.job, ms, "deleted")
                elif ms > life.create_ms:
                    yield life.times.get(ms) or Time(need.job, ms, "not_due")
                elif life.first_ms and ms > life.first_ms:
                    time = life.times.get(ms)
                    yield (
                        time if time and time.state != "skipped" else Time(need.job, ms, "unknown")
                    )

    def may_need_earlier_job(self, time):
        """undone.md: a job that returns still owes its gap, and what it had left undone."""
        job = self._sim.jobs[time.job]
        for need in job.needs:
            life, every = self.jobs[need.job], schedules.times_of(self._sim.jobs[need.job])
            for ms in schedules.needed(job, time.ms, need, every):
                if ms in life.owed_ms or life.deleted_ms < ms <= life.returned_ms:
                    return True
        return False

    def upstream_uid(self, name):
        """The log index at which the job that this one needs was last created; 0 without one."""
        return max((self._lives[need.job].uid for need in self._sim.jobs[name].needs), default=0)

    def backup(self):
        return snapshot.snapshot(self.state), pickle.dumps((self.jobs, self.runs, self._lives))

    def restore(self, backup):
        self._watch(lambda: snapshot.restore(backup[0]))
        self.jobs, self.runs, self._lives = pickle.loads(backup[1])  # noqa: S301 -- its own
        self.restores_ms.append(self.now_ms)
        self.restore_index = self.index

    def _watch(self, make_state):
        with mock.patch.object(store, "keep_hashes", _Table):
            self.state = make_state()
        self.state.jobs.stored = self.state.runs.stored = self._stored

    # From workers

    def called(self, context):
        self.starts.append(context.run)
        if run := self.runs.get(context.run.partition("@")[0]):
            self._sim.check("called", run, context)

    def returned(self, context):
        if run := self.runs.get(context.run.partition("@")[0]):
            run.done_parts.add(context.part)

    # From the log

    def catch_up(self):
        entries = self._sim.cluster.log.entries
        while self.index < len(entries):
            self.index += 1
            try:
                self._apply(entries[self.index - 1])
            except Exception as error:
                self._sim.crashed(error)

    def _apply(self, entry):
        self._stored.clear()
        self.ended.clear()
        apply_payloads(self.state, self.index, *entry)
        if self.index in self.state.wide and (request := self.asked("repair_undone")):
            self.repairs[self.index] = request.user.name
            self._note_waiting_runs()
        for name, record in self._stored:
            if name.startswith(site.ON_CALL):
                continue
            if name.count("/") == 1:
                self._job_stored(name, record)
            elif "@" not in name:
                self._run_stored(name, record)
        last_runs = defaultdict(list)
        for run in self.ended:
            last_runs[run.life].append(run)
            run.life.last_runs = last_runs[run.life]

    def _note_waiting_runs(self):
        for waiting in (run for run in self.runs.values() if run.state == "PENDING"):
            for time in waiting.times:
                time.expected_index = self.index
                backfill = waiting.shown.origin.rerun
                for each in self.inputs(time) if backfill and backfill not in self.repairs else ():
                    if each.by_backfill.get(backfill) in ("failed", "cancelled"):
                        each.awaited_index = self.index

    def _job_stored(self, name, job):
        if job is None or job.deleted:
            self.jobs.pop(name, None)
            return
        if name not in self.jobs:
            life = Life(name, job.uid, job.mark_time_ms, job.mark_time_ms, bool(job.template.after))
            if name in self._lives:
                earlier = self._lives[name]
                life.returned_ms = life.create_ms
                undone = (ms for ms, time in earlier.times.items() if time.state != "succeeded")
                gap = self.scheduled(life, earlier.deleted_ms, earlier.returned_ms)
                life.owed_ms = earlier.owed_ms.union(undone, gap)
                life.deleted_ms = earlier.mark_ms
                life.done_parts = earlier.done_parts
            self.jobs[name] = self._lives[name] = life
            if request := self.asked("restore_job"):
                life.first_ms = schedules.ms(request.anchor_time)
                self._tell("returned", name, job)
        life = self.jobs[name]
        for ms in self.scheduled(life, life.mark_ms, job.mark_time_ms):
            if ms not in life.times:
                life.times[ms] = Time(name, ms, is_plain=False)
                if not life.paused or ((resume := self.asked("resume_job")) and not resume.skip):
                    life.times[ms].skip_index = self.index
                self._tell("skipped", life.times[ms])
        life.versions.setdefault(job.version, self.now_ms)
        life.mark_ms, life.paused = job.mark_time_ms, job.paused
        life.has_backlog = job.has_backlog

    def scheduled(self, life, after_ms, until_ms):
        return schedules.between(schedules.times_of(self._sim.jobs[life.name]), after_ms, until_ms)

    def _run_stored(self, name, shown):
        if shown is None:
            self._tell("evicted", self.runs.pop(name))
            return
        if (run := self.runs.get(name)) is None:
            run = self.runs[name] = Run(self._lives[shown.job], shown)
            has_upstream = any(each.shown.name == shown.upstream for each in self.ended)
            run.is_first = has_upstream or str(shown.cause) not in ("BACKFILL", "AFTER")
            run.is_first &= not shown.hand_retry_count  # A repair rebuilds an evicted run.
            if shown.hand_retry_count:
                run.done_parts = run.life.done_parts.get(name, set())
            run.life.done_parts[name] = run.done_parts
            self._queue(run, self._new_times(run))
            return
        before, run.shown = run.shown, shown
        if str(before.state) in ENDS:
            if run.state not in ENDS:
                run.is_first = False
                self._queue(run, run.times or self._new_times(run))
        elif run.state in ENDS:
            self._end(run)
        elif shown.covers_count < before.covers_count:
            self._hand_over(run, [time for time in run.times if time.ms < shown.covers_from_ms])
        elif shown.covers_count != before.covers_count:
            self._take(run, times := self._new_times(run))
            self._tell("covers", run, times)
        elif before.awaits_needs and not shown.awaits_needs:
            run.input_index = self.index
            self._tell("released", run)

    def _new_times(self, run):
        life, period = run.life, run.shown.origin.period
        upstream = [each for each in self.ended if each.shown.name == run.shown.upstream]
        if period is None:
            return []
        if upstream and not upstream[-1].shown.stage.is_handled:
            found = [time.ms for time in upstream[-1].times]
        elif self._sim.jobs[life.name].after:
            above = self._lives[self._sim.jobs[life.name].after[0].job]
            found = self.scheduled(above, period.from_ms - 1, period.to_ms)
            if period.is_merged:  # It can span times that had runs of their own.
                own = {ms for ms, t in life.times.items() if t.end_index and not t.is_covered}
                found = [ms for ms in found if ms not in own]
        else:
            found = self.scheduled(life, period.from_ms - 1, period.to_ms)
        # A time that an `after` job inherits from a rerun was a gap in its results until now.
        is_plain = all(each.is_first for each in upstream)
        times = [life.times.setdefault(ms, Time(life.name, ms, is_plain=is_plain)) for ms in found]
        return [time for time in times if time not in run.times]

    def _queue(self, run, times):
        run.queue_ms, run.queue_index, run.input_index = self.state.time_ms, self.index, self.index
        self._tell("queued", run, times)
        if not times:
            run.life.triggers_ms.append(run.shown.due_time_ms)
        run.times = []
        self._take(run, times)

    def _take(self, run, times):
        run.times += times
        for time in times:
            time.unfinished.append(run)
            time.is_plain &= run.is_first and len(run.times) == 1
        for time in run.times:
            time.is_covered |= len(run.times) > 1
            time.cover_ms = min(time.cover_ms, run.times[0].ms)

    def _end(self, run):
        """history.md: a time has the result of the run that ended last."""
        shown, result = run.shown, run.state.lower()
        self.ended.append(run)
        self._tell("ended", run, f"{run.state} {shown.reason}")
        if shown.stage.is_handled:
            self._hand_over(run, list(run.times))
        never_started = result == "cancelled" and not shown.last_token
        for time in run.times:
            time.unfinished.remove(run)
            time.is_plain &= result == "succeeded"
            time.by_backfill[shown.origin.rerun] = result
            if never_started and (time.end_index if shown.upstream else "~" in shown.name):
                continue
            time.result, time.input_index = result, run.input_index
            time.end_index, time.ran_again = self.index, "~" in shown.name

    def _hand_over(self, run, times):
        """recovery.md: `--skip-until` takes times from a run. An `after` job keeps no result."""
        self._tell("handled", run, times)
        for time in times:
            run.times.remove(time)
            time.unfinished.remove(run)
            time.is_plain = False
            time.handled_index = self.index
            if not time.end_index:
                time.result = "handled"

    def _tell(self, event, subject, *details):
        self._sim.note(f"entry {self.index}: {subject} {event} {' '.join(map(str, details))}")
        self._sim.check(event, subject, *details)
