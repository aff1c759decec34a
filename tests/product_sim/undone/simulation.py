"""Plays one seed: two teams collect undone work, and then follow the advice that they were given.

Whenever the cluster is at rest, the wall clock jumps to the next instant at which anything is due.
Only this harness looks into the nodes, to find that instant. The oracles never do.
"""

import json
import math
import random
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from datetime import timedelta
from typing import NamedTuple

from tests.product_sim import site
from tests.product_sim.sharded import cluster
from tests.product_sim.undone import (
    actions,
    advice,
    agreed,
    dismissed,
    jobs,
    listed,
    paged,
    reminded,
    terminal,
)
from tests.product_sim.undone.handlers import TeamWorker
from tests.product_sim.undone.model import Model
from tests.scheduler_sim import simulation
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tests.support.bounds import lowered
from tests.support.old_schemas import leading_at
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.client import AsyncClient
from tocsin.errors import NotFound
from tocsin.types import Job, Notify
from tocsin_node.core import schemas
from tocsin_node.embedded.cluster import next_work_ms

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
QUIET = 0.03  # seconds without a log entry, after which time may jump
IDLE = 0.3  # the same before a review; a leader retries a rejected command in that time
MOVE_WITHIN = 5  # seconds
ORACLES = ("Listed", "Advice", "Paged", "Reminded", "Agreed", "Dismissed")
EVENTS = ("DEAD_LETTER", "RECOVERED", "BLOCKED", "UNBLOCKED")
ENTRIES_BOUND = "rules.undone_work.undone.ENTRIES_MAX"
FORGETTING = {"store.ledger.RANGES_MAX", "store.retention.RESULTS_MAX"}
BOUNDS = {
    "rules.fan_out.children.FAILED_NAMES_MAX": 1,
    "rules.fan_out.parents.STEP": 2,
    "rules.pipelines.repairs.AT_ONCE": 2,
    "rules.kernel.jobs.DELETED_RUNS_MAX": 2,
    "rules.kernel.deleting.HISTORY_STEP": 2,
    "rules.undone_work.undone_runs.RETRIES_MAX": 0,
    "store.ledger.RANGES_MAX": 4,
    "store.retention.RESULTS_MAX": 4,
    "store.state.RUNS_DROPPED_MAX": 2,
    "transfer.exporting.UNIT_ROWS": 2,
    "transfer.installing.STEP_ROWS": 5,
    "undone.TIMES_MAX": 2,
    ENTRIES_BOUND: 3,
}


class Schedule(NamedTuple):
    cron: str
    period_ms: int
    steps: int


HOURLY = Schedule("0 * * * *", HOUR_MS, 12)
NIGHTLY = Schedule("0 1 * * *", 24 * HOUR_MS, 10)
FOR_A_YEAR = Schedule("0 1 1,16 * *", 15 * 24 * HOUR_MS, 20)
BEFORE_THE_LIST = schemas.UNDONE_WORK - 1  # Some histories begin with data of this schema.


def play(seed, *, oracles=ORACLES, script=None, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    sim = Simulation(seed, oracles, verbose)
    with nullcontext() if sim.model.is_upgraded else leading_at(BEFORE_THE_LIST):
        return sim.play(script)


class History:
    """Counts the entries of all shards, so that the harness can tell when they rest."""

    def __init__(self, _):
        self.index = 0
        self.starts = []

    def shard_applied(self, group, changes):
        self.index += 1


class _Group(cluster.Group):
    def __init__(self, *args):
        super().__init__(*args)
        self.log._latency = 0.002


class Cluster(cluster.ShardedCluster):
    group_type = _Group


class Simulation(simulation.Simulation):
    package = "tests.product_sim.undone"
    history_type = History
    expected_errors = ("alarm:", "alert:")
    teams = site.TEAMS

    def __init__(self, seed, oracles, verbose):
        super().__init__(seed, (), verbose)
        rng = self.rng = random.Random(f"undone {seed}")
        self.schedule = rng.choice((HOURLY, HOURLY, NIGHTLY, NIGHTLY, NIGHTLY, FOR_A_YEAR))
        self.fate_weights = (10, rng.choice((1, 3, 6)), 1, rng.choice((0, 0.3, 1, 2)))
        self.actions = [*rng.sample(actions.OTHERS, 4), *rng.sample(actions.VERBS, 2)]
        self.actions += [actions.cancel, actions.trigger]
        self.bounds = {name: low for name, low in BOUNDS.items() if rng.random() < 0.25}
        self.limits = {
            "runs_per_job": rng.choice((1, 2, 100)),
            "finished_runs": rng.choice((12, 1_000, 1_000)),
        }
        self.config = site.config(self.limits)
        self.model = Model(self.schedule.cron, self.now)
        self.model.forgets_results = not FORGETTING.isdisjoint(self.bounds)
        self.files = {
            team: jobs.draw(rng, team, self.schedule, count)
            for team, count in zip(self.teams, (rng.choice((1, 1, 2)), 1), strict=True)
        }
        if rng.random() < 0.12:
            self._hold_upgrade()
        self.terminals, self.tokens = {}, {}
        self.at_next_time = []  # functions
        self.following = ""  # the advice that is being followed
        self.reminders = {}  # by team, if its subscription is to `problems`
        if self.schedule is NIGHTLY and self.model.is_upgraded:
            self.reminders = {team: reminded.Reminders(self.model, team) for team in self.teams}
        self._running_since = self.now()
        self.dismissed = dismissed.Dismissed(self)
        self._oracles = oracles
        self._effects = advice.Effects(self)
        self._running = set()  # the runs whose handlers have not ended
        self._rows = []

    def _hold_upgrade(self):
        self.config = replace(self.config, held_schema=BEFORE_THE_LIST)
        self.model.is_upgraded = False
        for team, specs in self.files.items():
            self.files[team] = [replace(spec, latest_only=None) for spec in specs]

    # For handlers and oracles

    def started(self, call, run):
        self.history.starts.append(call)
        self._running.add(run)
        self._effects.started(call)
        self.dismissed.started(call)
        self.model.started(call)

    def ended(self, call, run):
        self._running.discard(run)
        if not self._closed:
            self.note(f"{run}: {call.result}")
            self._effects.ended(call)
            self.model.ended(call)

    def report(self, oracle, message):
        if oracle in self._oracles:
            self.fail(f"{oracle}: {message}")

    def note(self, text):
        super().note(f"{self.now():%F %T} {text}")

    # What is under test

    def read_list(self, team):
        return self.terminals[team].client.list_undone(f"{team}/")

    def read_undone_page(self, team):
        self.terminals[team].run(f"job list {team}/ --undone")
        for row in self.read_list(team):
            self.terminals[team].read(row.fix, f"the fix of {listed.described(row)}")

    def read_series(self):
        """The labels of the series that all leaders export for jobs that need attention."""
        for group in self.cluster.live:
            task = group.leader.loop.spawn(group.leader.server._services.job_series.compute())
            self._expect(task.done, "the series are never computed")
            for family in task.result():
                if family.name == "tocsin_job_needs_attention":
                    yield from (sample.labels for sample in family.samples)

    def review(self):
        """Lets the cluster come to rest, and compares the list and the series with the model."""
        self.pass_time(MINUTE_MS // 2)  # longer than a first backoff
        self._settle(IDLE)
        self.model.settle()
        self._rows = []
        series = list(self.read_series())
        for team in self.teams:
            rows = self.read_list(team)
            self._rows += rows
            self.note(f"{team}'s list: {' '.join(map(listed.described, rows))}")
            is_bounded = ENTRIES_BOUND in self.bounds
            for fault in listed.faults(self.model, team, rows, self.now(), is_bounded=is_bounded):
                self.report("Listed", fault)
            for fault in agreed.faults(self.terminals[team].client, team, rows, series):
                self.report("Agreed", fault)
        paged_jobs = [labels["tocsin_job"] for labels in series if labels["kind"] == "undone"]
        for fault in paged.faults(self.model, paged_jobs):
            self.report("Paged", fault)
        for reminders in self.reminders.values():
            for fault in reminders.faults(self.now(), self._running_since):
                self.report("Reminded", fault)
        self.run_for(0)

    # For actions

    def rows_of(self, job):
        return [row for row in self._rows if row.job == job.spec.name]

    def is_idle(self, job):
        return not self.terminals[job.spec.team].client.get_job(job.spec.name).active_run_count

    def is_evicted(self, run):
        return self._state_of(run) is None

    def _state_of(self, run):
        try:
            return self.terminals[site.team_of(run)].client.get_run(run).state
        except NotFound:
            return None

    def deploy(self, team, specs):
        self.files[team] = specs
        before = self.model.present(team)
        self.model.deployed(team, specs)
        anchor = jobs.Spec(f"{team}/anchor")  # A prune refuses an empty file.
        documents = json.dumps([spec.document() for spec in (*specs, anchor)])
        self.note(documents)
        self.terminals[team].forget_gaps()
        line = f"job apply -f - --prune --namespace {team} --yes --force"  # Some are renames.
        self.terminals[team].run(line, documents)
        stored = {job.name for job in self.terminals[team].client.list_jobs(team)}
        for job in (job for job in before if job.deleted_at):
            for work in self.model.removed(job, is_retired=job.spec.name in stored):
                self.report("Listed", f"a prune has deleted {work}, which was undone")

    def note_cancellation(self, name):
        run, _, part = name.partition("@")
        for work in self.model.jobs[run.rpartition("/")[0]].work.values():
            if work.run == run and (work.is_active or work.is_due):
                self.model.cancelled(work, only_part=bool(part))
            elif work.run == run and not part and self._state_of(run) == "PENDING":
                self.model.retry_cancelled(work)

    def dismiss_period(self, job, first, last):
        for time in self.model.times(first, last):
            self.model.dismissed(job.at(time), stops=False)
        period = f"--from {first:%FT%TZ} --to {last:%FT%TZ}"
        rows = [row for row in self.rows_of(job) if (row.from_time, row.to_time) == (first, last)]
        self.dismiss(job, period, rows)
        self.review()

    def dismiss(self, job, options, rows, part=""):
        """`rows` are those that the options select."""
        command = f"job dismiss {job.spec.name} {options}"
        self.terminals[job.spec.team].run(command)
        self.dismissed.note(command, rows, part)

    @contextmanager
    def queue_paused(self, queue):
        self.complete(self._admin.pause_queue(queue))
        yield
        self.complete(self._admin.resume_queue(queue))

    def repair_gap(self, name):
        command = f"job repair {name} --gap --yes"
        self.following = f"`{command}`"
        self.terminals[site.team_of(name)].run(command, codes=advice.EXIT_CODES)
        self.review()
        self.following = ""

    def move(self, team):
        if len(self.cluster.live) == 1:
            self.complete(self._admin.add_shard(port_offset=100))
        owner = self.complete(self._admin.locate_namespaces([team]))[team]
        move = self.complete(self._admin.move_namespaces([team], to=1 - owner))
        waiting = self.endpoint.loop.spawn(self._admin.wait_for_move(move))
        if not self.run_until(waiting.done, MOVE_WITHIN):  # It waits for an unfinished repair.
            self.complete(self._admin.abort_move(move.id))
        move = self.complete(waiting)
        self.note(f"the move of {team} is {move.state} {move.detail}")

    def stop_for(self, duration_ms):
        for group in self.cluster.live:
            group.stop()
            group.elect_soon()
        self.world.skipped_ms += self._away_from_times(duration_ms)
        self.model.recovered_from_outage()
        self._running_since = self.now()

    def some_periods(self):
        return int(self.rng.uniform(0.7, 3.3) * self.schedule.period_ms)

    def wait(self, duration_ms):
        self.pass_time(self._away_from_times(duration_ms))
        self.review()

    def complete(self, coroutine):
        task = self.endpoint.loop.create_task(_awaited(coroutine))
        self._expect(task.done, "a request was never answered")
        return task.result()

    # Phases

    def play(self, script=None):
        with cluster.stand_ins(self), lowered(self.bounds), terminal.stand_ins(self):
            return super().play(script)

    def start(self):
        self.note(f"{self.schedule}, limits {self.limits}, bounds {self.bounds}")
        self.cluster = Cluster(self)
        self.endpoint = Endpoint(self, Loop(self))
        self._admin = AsyncClient(self.endpoint.pool(site.ROOT_TOKEN), timeout=60)
        self.complete(self._onboard())
        for team in self.teams:
            TeamWorker(self, team)
        self.pass_time(10 * MINUTE_MS)

    def random_steps(self):
        rng = self.rng
        for team in self.teams:
            self.deploy(team, self.files[team])
        if not self.model.is_upgraded:
            self._steps(actions.BEFORE_UPGRADE, 4)
            self._upgrade()
        self._steps(self.actions, rng.randint(self.schedule.steps // 2, self.schedule.steps))

    def recover(self):
        self.faulty = False
        self.note("healed")
        advice.finish_the_work(self)
        self._oracles = {"Dismissed"}.intersection(self._oracles)
        if self._oracles:
            self.dismissed.try_to_start_it()

    def _steps(self, choices, count):
        rng, period_ms = self.rng, self.schedule.period_ms
        for _ in range(count):
            self.wait(rng.choice((0, period_ms // 3, period_ms, period_ms, 2 * period_ms)))
            team = self.teams[rng.random() < 0.25]
            action, job = rng.choice(choices), rng.choice(self.model.present(team))
            self.note(f"{action.__name__} {job.spec.name}")
            action(self, job)
            self.review()

    def _upgrade(self):
        self.complete(self._admin.finalize_upgrade())
        self.model.is_upgraded = True
        self.review()

    async def _onboard(self):
        admin = self._admin
        teams = [NamespacePolicy(team, [team]) for team in self.teams]
        await admin.apply_access(AccessPolicy(namespaces=teams))
        for team in self.teams:
            editor = await admin.create_token(f"{team}-editor", [f"editor:{team}"])
            self.terminals[team] = terminal.Terminal(self, team, editor.secret)
            worker = await admin.create_token(f"{team}-worker", [f"worker:{team}"])
            self.tokens[team] = worker.secret
            notify = Notify(["problems"] if self.reminders else EVENTS)
            pager = Job(name=f"{team}/pager", handler="page", queue=team, notify=notify)
            await admin.create_job(pager)

    # Time

    def pass_time(self, duration_ms):
        end_ms = self._now_ms() + duration_ms
        while True:
            seen_ms = self._settle(QUIET)
            if self._now_ms() >= end_ms:
                return
            leaders = [group.leader for group in self.cluster.live]
            work_ms = min(next_work_ms(each.server, seen_ms) or math.inf for each in leaders)
            to_ms = min(end_ms, work_ms)
            if to_ms >= self._next_time_ms(self.now()):
                while self.at_next_time:
                    self.at_next_time.pop()()
            self.world.skipped_ms += max(0, to_ms - self._now_ms())
            for leader in leaders:
                leader.group.leadership.look()

    def _away_from_times(self, duration_ms):
        """Lengthens a wait, so that no scheduled time is near the requests that follow it."""
        before = self.now() + timedelta(milliseconds=duration_ms, minutes=-3)
        distance_ms = self._next_time_ms(before) - self._now_ms() - duration_ms
        return duration_ms + (distance_ms + 3 * MINUTE_MS if distance_ms < 15 * MINUTE_MS else 0)

    def _next_time_ms(self, after):
        return int(self.model.schedule.next_after(after).timestamp() * 1_000)

    def _now_ms(self):
        return round(self.now().timestamp() * 1_000)

    def _settle(self, quiet):
        """Runs until only hung handlers are at work. Returns the time since which that is so."""
        deadline = self.world.now + 2 * simulation.RECOVER_WITHIN
        while True:
            index, since_ms = self.history.index, self._now_ms()
            self.run_for(quiet)
            if self.history.index == index and self._is_at_rest():
                return since_ms
            if self.world.now > deadline:
                self.fail("Progress: the cluster never comes to rest")

    def _is_at_rest(self):
        leased = set()
        for group in self.cluster.live:
            if not (group.leader and group.leader.group.leadership.serves):
                return False
            state = group.leader.group.replica.state
            owned = [team for team in self.teams if state.sharding.owns(team)]
            queues = {queue for w in group.leader.group.dispatcher.workers() for queue in w.queues}
            if state.is_time_provisional or not queues.issuperset(owned):
                return False
            leased.update(name for name in state.leases if site.team_of(name) in owned)
        return leased == self._running and self.world.now >= self._calm_time

    def _expect(self, condition, message):
        if not self.run_until(condition, simulation.RECOVER_WITHIN):
            self.fail(f"Progress: {message}")
            self.run_for(0)


async def _awaited(awaitable):
    return await awaitable
