"""Swarm seeds in which each team subscribes to `default,blocked`, with the delays shortened.

Each job has one fate, which lasts long enough to show that the team gets the right kind of event,
once, and none for a healthy job. on_call.py checks that no undone work goes unreported.
"""

import asyncio
from collections import Counter, defaultdict
from dataclasses import replace

from tests.product_sim import definitions, site
from tests.product_sim.checks.check import Check
from tests.product_sim.checks.schedules import needs_every_time
from tests.product_sim.history import History
from tests.product_sim.model import ms
from tests.product_sim.swarm.handlers import never_end, succeed, wait_for_the_export
from tests.product_sim.swarm.on_call import Scale
from tests.scheduler_sim.faults import hand_over, kill_leader
from tocsin.errors import Permanent
from tocsin.schedule import Cron
from tocsin.types import Job, Notify, OverlapPolicy, RetryPolicy
from tocsin_node.core.model import DEFAULT_EVENTS
from tocsin_node.leader.dispatch.returns import CONNECT_MS

SUBSCRIPTIONS = tuple(f"{team}/ops" for team in site.TEAMS)
FLOOR_MS, LASTS_MS = 6_000, 3_000
SCALE = Scale(FLOOR_MS, held_up_ms=FLOOR_MS, look_ms=250, lasts_ms=LASTS_MS, gone_ms=500)
SLACK_MS = 1_500  # for a scan, a commit and a tick
FAILOVER_MS = LASTS_MS + 4_000  # a new leader is elected, and then times each problem again
STORY_S = 30
OPTIONS = ("overlap", "per_key", "parts", "each_host", "fixed_delay", "start_deadline", "priority")
FATES = ("healthy", "slow", "limited", "paused", "failing", "hung", "snoozing", "stopping")
# Every other run of a "stopping" job needs one long backoff. After a while, every call fails.
BACKOFF_S = 5
STOPS_AFTER_MS = 10_000


async def be_slow(sim, worker, context):
    await asyncio.sleep(2.5)


async def fail_for_good(sim, worker, context):
    raise Permanent("on purpose")


async def fail_for_now(sim, worker, context):
    raise ConnectionError


class WithEvents(History):
    """Keeps these subscriptions and their runs from the other checks."""

    def _job_stored(self, job):
        if job.name not in SUBSCRIPTIONS:
            super()._job_stored(job)

    def _run_stored(self, name, shown):
        if not name.startswith(SUBSCRIPTIONS):
            super()._run_stored(name, shown)
        elif shown is not None and name not in self._deliveries:
            self._deliveries.add(name)
            self._sim.note(f"{shown.job} gets {shown.event}")
            self._sim.silence.notified(shown.event)


class NoSilence(Check):
    """troubleshooting.md, "Blocked jobs". Its evidence is the calls of handlers."""

    def __init__(self, sim):
        super().__init__(sim)
        sim.silence = self
        self.first_call_ms = {}  # by run
        self.owed = {}  # by job: the event's kind, its run, and its latest time
        self.heard = defaultdict(Counter)  # by job, then by kind
        self.expiring = {}  # by job: when its clock may be reported, ahead of its missing worker

    def called(self, run, call):
        self.first_call_ms.setdefault(run.name, self.history.now_ms)

    def expect(self, job, kind, within_ms, run=""):
        self.owed.setdefault(job, (kind, run, self.history.now_ms + within_ms + SLACK_MS))

    def notified(self, event):
        incident, now_ms = event.incident, self.history.now_ms
        if event.kind == "unblocked":
            return
        kind = incident.kind if incident else str(event.kind)
        if kind == "held_up" and (first_ms := self.first_call_ms.get(incident.blocked_by)):
            assert now_ms - first_ms >= FLOOR_MS, f"{incident} is early"
        for job in (incident.jobs if incident else [event.job]) if self.sim.faulty else ():
            if (self.sim.fates[job], kind) == ("deserted", "dead_letter"):
                continue  # An `each_host` run fails if its only host stays away.
            if kind in ("blocked", "held_up") and now_ms in self.expiring.pop(job, ()):
                continue  # The allowance is shortened, but the wait for a paced worker is not.
            if kind == "blocked" and (self._is_always_replaced(job) or self._falls_behind(job)):
                self.expect(job, kind, 0)
            if kind == "blocked" and self.sim.fates[job] in ("hung", "snoozing"):
                self.expect(job, kind, 0)  # No work waits for the run.
            if kind in ("blocked", "held_up") and self.sim.fates[job] == "paused":
                assert self.sim.has_stuck_run(job), f"{job} is paused, but raises {kind}"
                self.expect(job, kind, 0)  # Its pause stops only the schedule.
            if kind == "blocked" and job in self.sim.stopped:
                self.expect(job, kind, 0)  # on_call.py judges whether it comes in time.
            owed, run, _ = self.owed.get(job, ("", "", 0))
            assert kind == owed, f"{job} is {self.sim.fates[job]}, but raises {kind}"
            assert not (incident and self.heard[job][kind]), f"{kind} of {job} is repeated"
            named = f" {run.partition('@')[0]}"
            assert not run or named in incident.fix, f"{run} is not named"
            self.heard[job][kind] += 1

    def _is_always_replaced(self, job):
        """A slow job is not healthy if each run cancels the one before."""
        life = self.history.jobs[job]
        ends = [
            run.shown.end_time_ms
            for run in life.runs
            if run.state == "SUCCEEDED" and not run.parent
        ]
        return (
            self.sim.fates[job] in ("slow", "limited")
            and life.definition.overlap_policy == OverlapPolicy.CANCEL_RUNNING
            and self.history.now_ms - max(ends, default=0) >= FLOOR_MS
        )

    def _falls_behind(self, job):
        """schedules.md, "A backlog": a slow job that needs every time gets ever later."""
        life = self.history.jobs[job]
        if self.sim.fates[job] not in ("slow", "limited") or not needs_every_time(life.definition):
            return False
        delays = [
            run.shown.end_time_ms - run.shown.due_time_ms
            for run in life.runs
            if run.state == "SUCCEEDED" and not run.parent
        ]
        return len(delays) >= 3 and delays[-1] > max(FLOOR_MS, delays[0])

    def tick(self):
        now_ms = self.history.now_ms - self.sim.failover_count * FAILOVER_MS
        for job, (kind, _, by_ms) in self.owed.items() if self.sim.faulty else ():
            assert self.heard[job][kind] or now_ms <= by_ms, f"{job} raises no {kind}"


class Watching:
    """A mixin for `Swarm`."""

    history_type = WithEvents

    def __init__(self, seed, checks, verbose):
        super().__init__(seed, (*checks, NoSilence), verbose)
        self.limits |= {"pending_runs": 1_000, "finished_runs": 1_000}  # Deliveries count too.
        self.config = site.config(self.limits)
        self.on_call.scale = SCALE
        self.failover_count, self.seen = 0, Counter()
        self._stuck = {}  # the run that never ends, by job
        self._runs_called = defaultdict(list)  # by job
        self.stopped = set()  # jobs
        self._draw_fates()

    def _draw_fates(self):
        rng = self.rng
        self.jobs = ["alpha/a", "alpha/b", "bravo/c"]
        self.fates = {job: rng.choice(FATES) for job in self.jobs}
        if rng.random() < 0.3:
            self.fates["bravo/c"] = "deserted"
        self.features, self.periods, self.faults = rng.sample(OPTIONS, 2), (1, 2), ()
        self.has_bystander, self.slots, self.teams, self.hosts = False, 64, site.TEAMS, site.HOSTS

    def random_steps(self):
        self.do(_subscribe)
        self.note(f"fates {self.fates}")
        for job in self.jobs:
            self.do(_create, job)
        self.run_for(4)
        for job, fate in self.fates.items():
            if fate == "paused":
                self.do(_pause, job)
        pace = None
        if self.fates["bravo/c"] == "deserted":
            (worker,) = (each for each in self.workers if "bravo" in each.queues)
            worker.away_for = STORY_S + 1
            pace = worker.session.home.pace()  # A paced worker is first given time to return.
            return_ms = CONNECT_MS + 1_000 * (pace.interval + pace.return_after) if pace else 0
            worker.kill(silent=False)
            self.silence.expect("bravo/c", "no_worker", return_ms + LASTS_MS)
            told_ms = self.history.now_ms + LASTS_MS
            self.silence.expiring["bravo/c"] = range(told_ms + FLOOR_MS, told_ms + round(return_ms))
        self.run_for(before := self.rng.uniform(0, STORY_S - 8))
        self.failover_count += 1
        if pace:  # The next leader waits for the fleet again.
            del self.silence.owed["bravo/c"]
            self.silence.expect("bravo/c", "no_worker", 1_000 * pace.fleet_return)
        self.inject(self.rng.choice((hand_over, kill_leader)))
        self.run_for(STORY_S - before)
        self.seen.update((fate, *self.silence.heard[job]) for job, fate in self.fates.items())

    def has_stuck_run(self, job):
        return job in self._stuck

    def behaviour_for(self, context):
        if not self.faulty:
            return super().behaviour_for(context)
        fate, job = self.fates[context.job], self.history.jobs[context.job].definition
        if fate == "failing":
            self.silence.expect(job.name, "dead_letter", 0)
            return fail_for_good
        if fate in ("slow", "limited"):
            return be_slow
        if fate == "stopping":
            return self._until_it_stops(context)
        is_first = self._stuck.setdefault(job.name, context.run) == context.run
        if fate in ("healthy", "deserted") or not is_first:
            return succeed
        passes = job.overlap_policy in (OverlapPolicy.ALLOW, OverlapPolicy.CANCEL_RUNNING)
        if fate != "paused" and (job.fixed_delay or not passes):
            next_ms = ms(job.fixed_delay) if job.fixed_delay else definitions.period_ms(job)
            self.silence.expect(job.name, "held_up", next_ms + FLOOR_MS + LASTS_MS, context.run)
        return wait_for_the_export if fate == "snoozing" else never_end

    def _until_it_stops(self, context):
        runs = self._runs_called[context.job]
        if context.run not in runs:
            runs.append(context.run)
        first_ms = self.silence.first_call_ms.get(runs[0], self.history.now_ms)
        if self.history.now_ms >= first_ms + STOPS_AFTER_MS:
            self.stopped.add(context.job)
            return fail_for_now
        is_slow = runs.index(context.run) % 2 == 1
        return fail_for_now if is_slow and context.attempt == 1 else succeed


async def _subscribe(sim, _):
    notify = Notify([*sorted(each.name for each in DEFAULT_EVENTS), "BLOCKED", "UNBLOCKED"])
    for name in SUBSCRIPTIONS:
        team = site.team_of(name)
        job = Job(name=name, handler="receive", queue=team, notify=notify)
        await sim.users[team].client.create_job(job)


async def _create(sim, name):
    """Its leases outlast a failover, so that only its fate fails an attempt."""
    job = replace(definitions.new(sim, name), lease_duration=definitions.seconds(60))
    if job.parts or job.each_host:
        job = replace(
            job, max_parallel=0, host_wait=definitions.seconds(60) if job.each_host else None
        )
    if sim.fates[name] == "limited" and not job.each_host:
        job = replace(job, overlap_policy=OverlapPolicy.ALLOW, max_concurrent_runs=1)
    if sim.fates[name] == "stopping":
        backoff = definitions.seconds(BACKOFF_S)
        job = replace(
            definitions.plain(sim, name),
            schedules=(Cron("*/1 * * * * *"),),
            overlap_policy=OverlapPolicy.ALLOW,
            lease_duration=job.lease_duration,
            retry_policy=RetryPolicy(max_attempts=20, initial_backoff=backoff, max_backoff=backoff),
        )
    await sim.user_of(name).apply_job(definitions.written(sim, job))


async def _pause(sim, job):
    await sim.user_of(job).pause_job(job, hold=False)
