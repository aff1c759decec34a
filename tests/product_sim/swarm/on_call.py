"""Due work succeeds, is dead-lettered, or is reported in time (reference/problems.md).

Every swarm seed has an admin's subscription to the incidents of all jobs. due_work.py says when a
job must be blocked, and knows no cause.
"""

import contextlib
import math
import random
from collections import Counter
from typing import NamedTuple
from unittest import mock

from tests.product_sim import site
from tests.product_sim.checks.check import Check
from tests.product_sim.definitions import due_ms
from tests.product_sim.model import ms
from tests.product_sim.swarm.due_work import DueWork, Excuses
from tests.scheduler_sim.simulation import TICK
from tocsin.types import Job, Notify
from tocsin_node.leader.dispatch import paces

QUEUE = "on-call"
COMMIT_MS = 300
UNHEARD_FLEET_MS = 10_000  # network.md: a large cluster's new leader waits this long at least
CLOCKS = "clock", "slow"  # these keys of an incident stand for one job, and for no cause


class Scale(NamedTuple):
    """The stated times. The defaults are the real ones."""

    floor_ms: int = 30 * 60_000
    first_factor: int = 8
    held_up_ms: int = 30 * 60_000
    look_ms: int = 5_000
    lasts_ms: int = 60_000
    gone_ms: int = 10_000

    @contextlib.contextmanager
    def applied(self):
        values = {
            "core.allowances.FLOOR_MS": self.floor_ms,
            "core.allowances.FIRST_FACTOR": self.first_factor,
            "leader.blocked.progress.FLOOR_MS": self.held_up_ms,
            "leader.incidents.LOOK_MS": self.look_ms,
            "leader.incidents.LASTS_MS": self.lasts_ms,
            "leader.incidents.GONE_MS": self.gone_ms,
        }
        with contextlib.ExitStack() as stack:
            for name, value in values.items():
                stack.enter_context(mock.patch(f"tocsin_node.{name}", value))
            yield


def short_scale(seed):
    """Times that a history of seconds passes. In half, `held_up` cannot stand in for a clock."""
    rng = random.Random(f"allowances {seed}")
    floor_ms = rng.choice((900, 1_500, 3_000))
    held_up_ms = rng.choice((floor_ms, Scale().held_up_ms))
    return Scale(floor_ms, 2, held_up_ms, look_ms=400, lasts_ms=200, gone_ms=200)


class OnCall:
    """Receives the incidents, and fails the simulation if one is missing.

    Attributes:
        judged: by clock, how often a job was past its stated time, and so had to be reported.
        next_ms: when `judge` should next be called, if time jumps.
    """

    def __init__(self, sim, scale, state_of):
        self.scale = scale
        self.excuses = Excuses()
        self.work = {}  # by job
        self.open = {}  # the delivered incidents, by id
        self.judged = Counter()
        self.next_ms = math.inf
        self._sim = sim
        self._state_of = state_of
        self._admin = None
        self._deliveries = set()
        self._expired_ms = {}  # by job: since when it has been seen past an allowance
        self._catch_up_ms = {}  # by job: until when it may catch up after a listed cause
        self._counted = set()
        self._served = {}  # by team: when it last had a leader and no move, and in which terms
        self._stopped = set()  # teams
        self._return_ms = 0  # how long paced workers were told that a new leader waits for them
        self._elected_ms = 0

    async def subscribe(self, admin):
        notify = Notify(["BLOCKED", "UNBLOCKED"], all_namespaces=True)
        await admin.create_job(Job(name=site.ON_CALL, handler="page", queue=QUEUE, notify=notify))
        self._admin = admin

    def applied(self, state):
        """Takes in the jobs, runs and pauses that an entry has changed."""
        now_ms = state.time_ms
        teams = [team for team in site.TEAMS if self._state_of(team) is state]
        for team in teams:
            self._note_pauses(team, state)
            self._note_stop(team, now_ms)
        for name, job in state.changed_jobs.items():
            if site.team_of(name) in teams:
                self._job_changed(name, job, now_ms)
        for name in self.work:
            if site.team_of(name) in teams:
                self._note_hold(name, state)
        for name, run in (*((run.name, run) for run in state.ended), *state.changed_runs.items()):
            job = name.rpartition("/")[0]
            if job == site.ON_CALL and run and name not in self._deliveries:
                self._receive(run)
            elif job in self.work and site.team_of(job) in teams:
                if run is None:
                    self.work[job].forget(name)  # An edit can remove a fixed delay's run.
                else:
                    self.work[job].run_changed(run, now_ms)
        for name, work in self.work.items():
            if name in self._expired_ms and now_ms < work.expiry()[0]:
                del self._expired_ms[name]  # Another clock may expire before `judge` is called.
            if self.open and set(self._reported_causes(work)) - {f"clock {name}", f"slow {name}"}:
                self._catch_up_ms[name] = math.inf
            elif self._catch_up_ms.get(name) == math.inf:
                self._catch_up_ms[name] = now_ms + self.scale.floor_ms

    def _note_pauses(self, team, state):
        gates = {(gate.kind.name, gate.name): gate for gate in state.gates.values()}
        for scope in ("NAMESPACE", team), ("QUEUE", team), ("QUEUE", f"{team}-big"):
            gate = gates.get(scope)
            self.excuses.set_paused(scope, state.time_ms, is_paused=bool(gate and gate.paused))
            self.excuses.set_silent(scope, gate.silent_until_ms if gate else 0)

    def _note_hold(self, job, state):
        pause, times = state.pauses.get(job), state.pause_times.get(job)
        is_held = bool(pause and pause.hold_index)
        self.excuses.set_paused(("HOLD", job), state.time_ms, is_paused=is_held)
        self.excuses.set_silent(("JOB", job), times.silent_until_ms if times else 0)

    def _note_stop(self, team, now_ms):
        """An outage lasts until a leader serves with an agreed time."""
        state, cluster = self._state_of(team), self._sim.cluster
        groups = getattr(cluster, "live", [cluster])
        is_led = all(each.leader and each.leader.group.leadership.serves for each in groups)
        is_served = is_led and not (state.is_time_provisional or state.moves.halts(team))
        terms = [each.log.term for each in groups]
        served_ms, last_terms = self._served.get(team, (now_ms, terms))
        if not is_served or team in self._stopped or terms != last_terms:
            self.excuses.add_stop(team, served_ms, max(served_ms, now_ms))
            teams = {team, *self._sharing_incidents_of(team)}
            for job in [job for job in self._expired_ms if site.team_of(job) in teams]:
                del self._expired_ms[job]  # The wait for the event starts again.
        if terms != last_terms or team not in self._served:
            self._elected_ms = now_ms
            if max(len(state.links.queue_jobs), len(state.roster.hosts)) > paces.UNPACED_MAX:
                self._return_ms = max(self._return_ms, UNHEARD_FLEET_MS)
        if is_served:
            self._served[team] = now_ms, terms
            self._stopped.discard(team)
        else:
            self._stopped.add(team)

    def _sharing_incidents_of(self, owner):
        """notifications.md: the teams that get a new incident if a move takes the owner away.

        A move also freezes the record of the owner's incidents. Jobs that wait for the slot of a
        reported run belong to that run's incident, but the record cannot show it yet.
        """
        holds_slot = self._has_reported_attempt(owner)
        for team in site.TEAMS:
            state = self._state_of(team)
            owners = {site.team_of(part.incident.jobs[0]) for part in state.incidents.within(team)}
            if owner in owners or (holds_slot and state is self._state_of(owner)):
                yield team

    def _has_reported_attempt(self, team):
        """Whether a job of the team has a running attempt, and causes a delivered incident."""
        for part in self._state_of(team).incidents.within(team):
            if part.subscription == site.ON_CALL and part.incident.id in self.open:
                for key in part.keys:
                    kind, subject, *_ = key.split(" ")
                    work = None if kind in CLOCKS else self.work.get(subject)
                    if work and work.is_running:
                        return True
        return False

    def _job_changed(self, name, job, now_ms):
        if job is None or job.deleted or job.template.notify:
            self.work.pop(name, None)
            return
        if name not in self.work:
            self.work[name] = DueWork(job, self.excuses, self.scale)
        self.work[name].job = job
        self.excuses.set_paused(("JOB", name), now_ms, is_paused=job.paused)

    def _receive(self, run):
        """Takes a delivery off its queue, because a worker for it would meet the seed's faults."""
        sim, incident = self._sim, run.event.incident
        self._deliveries.add(run.name)
        sim.note(f"{site.ON_CALL} gets {run.event.kind} {incident}")
        sim.endpoint.loop.spawn(self._admin.cancel_runs([run.name], check=False))
        if (run.event.kind == "blocked") == (incident.id in self.open):
            sim.fail(f"OnCall: {run.event.kind} is repeated for {incident}")
        elif run.event.kind == "blocked":
            self.open[incident.id] = incident
        else:
            del self.open[incident.id]
            self._let_catch_up(incident, run.event.time_ms)

    def _let_catch_up(self, ended, now_ms):
        """A job that an incident named as blocked by another job was reported for that cause."""
        for name in set(ended.jobs) - {ended.subject} if ended.blocked_by else ():
            until_ms = now_ms + self.scale.floor_ms
            self._catch_up_ms[name] = max(until_ms, self._catch_up_ms.get(name, 0))

    def keep_judging(self):
        self.judge()
        self._sim.world.after(TICK, self.keep_judging)

    def judge(self):
        if self._admin is None:
            return
        now_ms, self.next_ms = ms(self._sim.now()), math.inf
        for team in site.TEAMS:
            self._note_stop(team, now_ms)
        for worker in self._sim.workers:
            if pace := worker.session and worker.session.home.pace():
                self._return_ms = max(self._return_ms, 1_000 * pace.fleet_return)
        for name, work in self.work.items():
            self._judge(name, work, now_ms)

    def _judge(self, name, work, now_ms):
        scale, (expiry_ms, clock, what) = self.scale, work.expiry()
        if now_ms < expiry_ms:
            self._expired_ms.pop(name, None)
            self.next_ms = min(self.next_ms, expiry_ms)
            return
        since_ms = self._expired_ms.setdefault(name, now_ms)
        if now_ms < since_ms + scale.look_ms:  # Time must not jump over the leader's next look.
            self.next_ms = min(self.next_ms, since_ms + scale.look_ms)
        wait_ms = 2 * scale.lasts_ms + 2 * scale.look_ms + COMMIT_MS
        if now_ms < since_ms + wait_ms:
            self.next_ms = min(self.next_ms, since_ms + wait_ms)
        elif (name, since_ms) not in self._counted:
            self._counted.add((name, since_ms))
            self.judged[clock] += 1
        is_named = any(name in incident.jobs for incident in self.open.values())
        if is_named or any(self._reported_causes(work)):
            return
        returned_ms = self._elected_ms + self._return_ms
        by_ms = max(since_ms, returned_ms, self._catch_up_ms.get(name, 0)) + wait_ms
        self.next_ms = min(self.next_ms, by_ms)
        if now_ms >= by_ms:
            late = f"{now_ms - expiry_ms} ms past its allowance"
            self._sim.fail(f"OnCall: {name} is in no incident, {late} ({clock}: {what})")

    def _reported_causes(self, work):
        """A job that joins an incident raises no event, so only the incident's record shows that.

        The incident must have been delivered, and be about the job or something that it uses.
        """
        team = site.team_of(work.job.name)
        specs = [work.job.template, *(run.shown.template for run in work.runs.values())]
        used = {team, *(spec.queue for spec in specs), *self._upstream(specs), work.job.name}
        if any(spec.is_each_host for spec in specs):
            used.update(site.HOSTS)
        for part in self._state_of(team).incidents.within(team):
            if part.subscription == site.ON_CALL and part.incident.id in self.open:
                for key in part.keys:
                    kind, subject, *_ = key.split(" ")
                    if subject == work.job.name or (kind not in CLOCKS and subject in used):
                        yield key

    def _upstream(self, specs):
        for name in {link.job for spec in specs for link in (*spec.needs, *spec.after)}:
            yield name
            if name in self.work:
                yield from self._upstream([self.work[name].job.template])


class Reported(Check):
    """Connects `OnCall` to the product simulation, and tells it of the times that get no run."""

    def __init__(self, sim):
        super().__init__(sim)
        self._indexes = {}  # of the last entry, by the state of each shard
        self._skipped = []

    def decided(self, life, time_ms):
        job = life.definition
        time_due_ms = due_ms(job, time_ms)
        is_missed = self.history.time_ms - time_due_ms > ms(job.misfire_grace)
        is_excused = life.paused or life.is_used_up or time_ms in life.excluded
        if not (life.times[time_ms] or is_excused or (is_missed and job.misfire_policy == "SKIP")):
            self._skipped.append((job, time_due_ms))

    def entry_applied(self):
        on_call = self.sim.on_call
        for job, time_ms in self._skipped:
            if job.name in on_call.work and on_call.excuses.last_ms(job.name, job.queue) < time_ms:
                on_call.work[job.name].drop(time_ms, self.history.time_ms)
        self._skipped.clear()
        for state in map(self.sim.replicas.state_of, ("admin", *site.TEAMS)):
            if self._indexes.get(state) != state.index:
                self._indexes[state] = state.index
                on_call.applied(state)

    def tick(self):
        self.sim.on_call.judge()
