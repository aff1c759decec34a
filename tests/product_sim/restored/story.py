"""Plays one seed: a history, a backup, the work of the original cluster, its loss, and a recovery.

After the backup, the original gets no requests and its handlers do not fail. rules.py compares
what they saw with what the recovered cluster ran and skipped.
"""

import math
import random
from dataclasses import dataclass
from datetime import timedelta

from tests.product_sim.history import _differences
from tests.product_sim.restored import rules
from tests.product_sim.restored.simulation import QUEUES, Simulation
from tests.product_sim.site import TEAMS
from tocsin import After, Cron, Job, Need, Queue, RateLimit, RetryPolicy
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin_node.cli._returning import Returning
from tocsin_node.core.rules.pauses import holds
from tocsin_node.shards.backup import namespace

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
KEYS = ("a", "b", "c")


def play(seed, *, sharded=False, verbose=False):
    """Returns the finished simulation, or raises Violation. Every fourth seed restores jobs."""
    story = Story.restore_jobs if seed % 4 == 3 else Story.restore_cluster
    kind = {9: MissingInput, 10: MissingInput, 11: Handover}.get(seed % 12, Story)
    simulation = Simulation(seed, sharded, verbose, is_secured=kind is Handover)
    return simulation.play(lambda sim: story(kind(sim)))


@dataclass
class Request:
    """An acknowledged trigger or, without a number, the cancellation of a key."""

    job: str
    key: str | None
    time_ms: int
    number: int = 0
    run: str = ""
    due_ms: int = 0
    keeps: bool = False  # it has `keep_existing`


class Story:
    def __init__(self, sim):
        self.sim, self.client = sim, sim.client
        self.rng = random.Random(f"{sim.seed} story")  # independent of the network's delays
        self.jobs = {}
        self.requests = []
        self.held_until_ms = {}  # by run, as of the backup
        self.excused = []  # the periods without a cluster, or in a review

    def restore_cluster(self):
        sim, rng = self.sim, self.rng
        self._begin()
        backup, backup_ms = sim.cluster.backup(), sim.now_ms
        self._run_on()
        lost, until = rules.Lost(sim, backup), sim.now()
        sim.stay_down(self._delay_ms())
        mode = rng.choice(("", "-paused", "-paused", "-paused", "-paused", "-safe-paused"))
        sim.cluster.restore(backup, f"{sim.number():032x}{mode}")
        restore_ms = sim.now_ms
        self._forget()
        sim.come_back()
        self._continue(rng.choice((0, 2, 4)))
        if sim.is_sharded and "safe" not in mode and rng.random() < 0.3:
            self._move()
        # An operator may be unsure of the time, and then chooses an earlier one.
        until -= timedelta(minutes=rng.choice((0, 0, 0, 50, 300)))
        skip = f" --skip-until {until:%Y-%m-%dT%H:%M:%SZ}" * (rng.random() < 0.85)
        self.excused.append((backup_ms, sim.now_ms if mode else restore_ms))
        self._resume(skip, until)
        self._continue(2)
        self._finish()
        rules.after_restore(self, lost, restore_ms)

    def restore_jobs(self):
        sim, rng = self.sim, self.rng
        self._begin()
        team = rng.choice(TEAMS)
        for _ in range(4):
            self.set_timer(f"{team}/remind", hours=9)
        state = next(
            each for each in sim.cluster.backup().values() if f"{team}/remind" in each.jobs
        )
        saved = namespace.of_state(state, team, sim.config.cluster_id)
        for job in self.client.list_jobs(team):
            end_ms = job.resume_time.timestamp() * 1_000 if job.resume_time else math.inf
            held = (run.name for run in holds.held_runs(state, job.name))
            self.held_until_ms |= dict.fromkeys(held, end_ms)
        self._run_on()
        for each in reversed(self.jobs):
            if each.startswith(team):
                self.client.delete_job(each, cancel_active_runs=True)
        sim.pass_time(self._delay_ms() // 3)
        lost, earlier = rules.Lost(sim, {}), self.requests
        self._forget()
        timers_ms, since_ms, is_held = [], sim.now_ms, True
        for step in "jobs", *rng.sample(("timers", "timers", "resumes"), 3):
            sim.note(f"restore-jobs: {step}")
            found = Returning(self.client, saved)
            options = {"include_unknown": False} if step == "timers" else {}
            plan = getattr(found, step)(**options)
            sim.require(not plan.refused, f"Command: restore-jobs refused {plan.refused}")
            for change in plan.changes:
                change.apply()
            if step == "timers" and not (timers_ms or is_held):
                since_ms = sim.now_ms
            timers_ms += [sim.now_ms] * (step == "timers")
            is_held = is_held and step != "resumes"
            self._continue(3, [f"{team}/remind"])
        self._finish()
        rules.after_restore_jobs(
            self, lost, saved, earlier, timers_ms=timers_ms[0], since_ms=since_ms
        )

    # Phases

    def _begin(self):
        """Defines the jobs, and leaves them in some trouble."""
        sim, rng = self.sim, self.rng
        for team in TEAMS:
            self._define(f"{team}/remind", overlap_policy="ALLOW", keep_runs=1)
        for number in range(rng.randint(3, 5)):
            self._define(f"{TEAMS[0]}/j{number}", **self._random_fields())
        if sim.is_sharded:
            self._move()
        troubles = [self.fail, self.pause, self.pause_scope, self.set_timer, self.outage, self.slow]
        for _ in range(3):
            for trouble in rng.choices(troubles, (6, 6, 2, 6, 1, 1), k=rng.randint(0, 2)):
                job = rng.choice(list(self.jobs))
                sim.note(f"{trouble.__name__} {job}")
                trouble(job)
            sim.pass_time(rng.randrange(70) * MINUTE_MS)
        for team in TEAMS:
            self.set_timer(f"{team}/remind")
        sim.settle()
        sim.note("backup")

    def _run_on(self):
        self.sim.failing.clear()
        self.sim.pass_time(self.rng.randrange(200) * MINUTE_MS + 30_000)

    def _resume(self, options, until):
        self.sim.command(f"cluster resume --yes{options}")

    def _delay_ms(self):
        return self.rng.choice((0, 10, 100, 300)) * MINUTE_MS

    def _forget(self):
        self.sim.calls, self.sim.history.ended, self.requests = [], {}, []

    def _continue(self, count, jobs=None):
        """The application sets and cancels timers, mostly with keys that it has used before."""
        for _ in range(count):
            job = self.rng.choice(jobs or [*self.jobs, *(f"{team}/remind" for team in TEAMS * 4)])
            if self.rng.random() < 0.2:
                self.cancel_key(job)
            else:
                self.set_timer(job, hours=1)
            self.sim.pass_time(self.rng.choice((0, 5, 40)) * MINUTE_MS)

    def _finish(self):
        """Ends all pauses and limits, stops the schedules, and lets the remaining work run."""
        for kind, names in ("QUEUE", QUEUES), ("NAMESPACE", TEAMS):
            for queue in self.client.list_queues(kind):
                if queue.name in names and (queue.paused or queue.rate_limit):
                    self.client.delete_queue(queue.name, kind)
        for job in self.client.list_jobs(filter="paused=true"):
            self.client.resume_job(job.name)
        self.sim.pass_time(MINUTE_MS)
        for job in self.jobs.values():
            if job.schedules:
                self.client.pause_job(job.name, hold=False)
        self.sim.pass_time(12 * HOUR_MS)

    def _move(self):
        """Moves a team to a new shard."""
        shard = self.client.add_shard(port_offset=100 * len(self.sim.cluster.groups))
        move = self.client.move_namespaces([self.rng.choice((*TEAMS, TEAMS[0]))], to=shard.id)
        move = self.client.wait_for_move(move)
        self.sim.require(move.state == "DONE", f"Command: {move}")

    # Jobs

    def _random_fields(self):
        rng = self.rng
        own = [job for job in self.jobs.values() if job.name.startswith(TEAMS[0])]
        scheduled = [job.name for job in own if job.schedules]
        kind = rng.choice(("plain", "after", "after", "needs", "needs")) if scheduled else "plain"
        backoff = timedelta(minutes=rng.choice((20, 150)))
        fields = {
            "parts": rng.choice((0, 0, 0, 2)),
            "overlap_policy": rng.choice(("QUEUE_ONE", "QUEUE_ALL", "ALLOW", "SKIP")),
            "retry_policy": RetryPolicy(
                max_attempts=rng.choice((1, 1, 2)), initial_backoff=backoff, max_backoff=backoff
            ),
        }
        if kind == "after":
            upstream = rng.choice([*own, own[-1]]).name
            fields["after"] = [After(upstream, rng.choice(("SUCCESS", "SUCCESS", "ANY")))]
        else:
            fields["schedules"] = [
                Cron(f"{rng.choice((0, 20, 40))} */{rng.choice((1, 1, 2))} * * *")
            ]
            fields["misfire_policy"] = rng.choice(("LATEST", "LATEST", "ALL", "SKIP"))
        if kind == "needs":
            options = rng.choice(({}, {}, {}, {"offset": timedelta(minutes=90)}, {"only": "last"}))
            fields["needs"] = [Need(rng.choice(scheduled), **options)]
            fields["overlap_policy"] = rng.choice(("QUEUE_ALL", "ALLOW"))
            fields["needs_timeout"] = timedelta(minutes=rng.choice((50, 130, 1_440)))
        return fields

    def _define(self, name, **fields):
        job = Job(name=name, handler="one", queue=self.rng.choice(QUEUES), **fields)
        self.sim.note(f"define {job.name}: {_differences(job)}")
        self.jobs[job.name] = job
        self.client.apply_job(job)

    # Actions

    def fail(self, job):
        self.sim.failing.add(job)

    def pause(self, job):
        self.client.pause_job(job, hold=self.rng.random() < 0.6, until=self._some_end())

    def pause_scope(self, job):
        name, kind = self._scope(job)
        self.client.pause_queue(name, kind=kind, until=self._some_end())

    def slow(self, job):
        name, kind = self._scope(job)
        if self.sim.is_sharded:  # A queue's limit would tie the teams to one shard.
            name, kind = job.partition("/")[0], "NAMESPACE"
        self.client.set_queue(
            Queue(name=name, kind=kind, rate_limit=RateLimit(1, timedelta(hours=1)))
        )

    def outage(self, job):
        from_ms = self.sim.now_ms
        self.sim.stay_down(100 * MINUTE_MS)
        self.excused.append((from_ms, self.sim.now_ms))
        self.sim.come_back()

    def set_timer(self, job, hours=4):
        rng, number = self.rng, self.sim.number()
        key = rng.choice((*KEYS, None))
        keeps = key is not None and rng.random() < 0.15
        delay = timedelta(minutes=rng.choice((0, *(rng.randrange(60 * hours) for _ in range(3)))))
        time_ms = self.sim.now_ms
        run = self.client.trigger(
            job, args={"number": number}, delay=delay, key=key, keep_existing=keeps
        )
        self.sim.note(
            f"trigger {number} of {job}, key {key}, keeps {keeps}, in {delay}: {run.name}"
        )
        due_ms = round(run.due_time.timestamp() * 1_000)
        self.requests.append(Request(job, key, time_ms, number, run.name, due_ms, keeps))

    def cancel_key(self, job):
        key = self.rng.choice(KEYS)
        self.sim.note(f"cancel key {key} of {job}")
        self.client.cancel_by_key(job, key)
        self.requests.append(Request(job, key, self.sim.now_ms))

    def _scope(self, job):
        team = job.partition("/")[0]
        return self.rng.choice(((self.jobs[job].queue, "QUEUE"), (team, "NAMESPACE")))

    def _some_end(self):
        minutes = self.rng.choice((0, self.rng.randrange(10, 200), self.rng.randrange(200, 500)))
        return self.sim.now() + timedelta(minutes=minutes) if minutes else None


class MissingInput(Story):
    """The jobs that are snoozing in the backup snooze until the end of the recovery."""

    def _begin(self):
        super()._begin()
        self.sim.snoozing = {name for name, job in self.jobs.items() if job.schedules}
        self.sim.pass_time(HOUR_MS)
        runs = self.client.list_runs(filter="snoozed=true child=any")
        self.sim.snoozing = {run.job for run in runs if run.nominal_time}

    def _finish(self):
        self.sim.snoozing.clear()
        super()._finish()


class Handover(Story):
    """Each namespace has a timer of the team that had it before."""

    def _begin(self):
        sim, client = self.sim, self.client
        granted = AccessPolicy(namespaces=[NamespacePolicy(team, QUEUES) for team in TEAMS])
        client.apply_access(granted)
        for team in TEAMS:
            self._define(f"{team}/remind")
            client.trigger(f"{team}/remind", key="earlier", delay="30d")
        client.apply_access(AccessPolicy(namespaces=list(map(NamespacePolicy, TEAMS))))
        client.apply_access(granted)
        self._handover = sim.now()
        super()._begin()

    def _finish(self):
        for run in self.client.list_runs(filter="key=earlier"):
            self.sim.require(run.create_time < self._handover, f"Teams: {run.name} came back")
        super()._finish()
