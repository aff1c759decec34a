"""Plays one seed: three jobs share keys, while users and faults change their runs."""

import asyncio
import random
from collections import Counter

from tests.product_sim import site
from tests.product_sim.keys import actions, backlogs
from tests.product_sim.keys.actions import JOBS, ORDERED, SYNC, TEAM
from tests.product_sim.keys.model import BACKOFF, Model, Rule, Work
from tests.product_sim.restored import simulation
from tests.scheduler_sim.workers import WorkerProcess
from tocsin import Job, Notify, Permanent, RetryLater, Snooze
from tocsin.access import AccessPolicy, NamespacePolicy

ORACLES = "Limit", "Order", "Lost", "Prompt", "Unique", "Told"
ACCOUNTS = "x", "y/z@", "é" * 90
FATES = "succeed", "fail", "snooze", "die"
PARAMS = {"account": {}, "number": {"type": "integer"}}
STEPS = 40
TICK = 0.25
DONE_WITHIN = 60.0  # seconds without a call, after which an open run is lost


def play(seed, *, oracles=ORACLES, verbose=False, episode=None):
    """Returns the finished simulation, or raises Violation. An `episode` is played alone."""
    return Simulation(seed, oracles, verbose, episode).play()


class Simulation(simulation.Simulation):
    pager = f"{TEAM}/pager"

    def __init__(self, seed, oracles, verbose, episode=None):
        super().__init__(seed, False, verbose, is_secured=True)
        rng = self.rng = random.Random(f"keys {seed}")
        self.package = __package__
        self.has_low_quota = rng.choice((False, False, True)) and episode is None
        self._episode = episode
        limits = {"pending_runs": 30 if self.has_low_quota else 10_000, "runs_per_job": 1_000}
        if episode is backlogs.repair_times:
            limits["finished_runs"] = 20  # A job's own `keep_runs` evicts no listed run.
        self.config = site.config(limits)
        self.slots = rng.choice((1, 2, 4, 8, 8))
        self.accounts = ACCOUNTS[: rng.randint(1, 3)]
        self.model = Model(lambda: self.now_ms / 1_000, self.report)
        self.current = dict.fromkeys(JOBS, ORDERED) | {
            SYNC: Rule("sync-", rng.randint(1, 3), False)
        }
        self.rules = {}  # by job and version
        self.closes = Counter()  # by work, how many calls have closed it
        self.events = []
        self.backlog = backlogs.Backlog()
        self._oracles = oracles

    def report(self, oracle, message):
        if oracle in self._oracles:
            self.fail(f"{oracle}: {message}")

    # For actions

    def new_work(self, job, account=None, *, fates=None):
        rng = self.rng
        fates = rng.choices(FATES, (12, 3, 1, 2), k=3) if fates is None else fates
        account = account or rng.choice(self.accounts)
        work = Work(self.number(), job, account, self.current[job], fates)
        self.model.works[work.number] = work
        return work

    def define(self, job, rule):
        self.note(f"{job} gets {rule}")
        self.current[job] = rule
        applied = self.client.apply_job(
            job,
            handler="work",
            queue=TEAM,
            params=PARAMS,
            concurrency_key=rule.prefix + "{{param.account}}",
            max_per_key=rule.limit,
            overlap="in_order" if rule.is_ordered else "allow",
            hold_key=False,
            priority=self.rng.randrange(10),
            max_attempts=1_000,
            retry_initial=f"{BACKOFF:g}s",
            retry_factor=1,
            lease="8s",
        )
        self.remember(applied.job)

    def remember(self, job):
        """A pause and a resume also give a job a new version."""
        if job.name in self.current:
            self.rules[job.name, job.etag] = self.current[job.name]

    def onboard(self):
        self.client.create_token(f"editor-{self.number()}", [f"editor:{TEAM}"])
        self.client.apply_access(AccessPolicy(namespaces=[NamespacePolicy(TEAM, [TEAM])]))

    def start_worker(self):
        """Each has its own token, because a restore suspends the earlier ones."""
        name = f"worker-{self.number()}"
        token = self.client.create_token(name, [f"worker:{TEAM}"])
        self.model.disturb()
        _Worker(self, name, token.secret)

    def stop_worker(self):
        self.model.disturb()
        self.workers[0].kill(silent=False)
        self.model.calls.clear()

    def replace_worker(self):
        self.stop_worker()
        self.start_worker()

    # Phases

    def start_workers(self):
        self.onboard()
        self.start_worker()
        self.model.quiet_until = self.now_ms / 1_000 + 2
        events = Notify(("BLOCKED",))
        self.client.create_job(Job(name=self.pager, handler="page", queue=TEAM, notify=events))
        for job, rule in self.current.items():
            self.define(job, rule)
        self._watch_waits()

    def random_steps(self):
        if self._episode is not None:
            self._episode(self)
            return
        rng = self.rng
        choices = [*actions.USUAL, *rng.sample(actions.OTHERS, rng.randint(1, 4))]
        rare = rng.sample(actions.RARE, rng.choice((0, 1, 1, 2, 3)))
        steps = [actions.trigger, *rng.choices(choices, k=STEPS)]
        for action in rare * rng.randint(1, 2):
            steps.insert(rng.randrange(1, len(steps)), action)
        for action in steps:
            self.note(action.__name__)
            action(self)
        self._finish()
        if rng.random() < 0.25:
            actions.get_stuck(self)
            self._finish()
        if not self.has_low_quota:
            self._play_backlog()

    def _play_backlog(self):
        for job in JOBS:
            self.client.dismiss(job)  # A repair of the namespace would retry their failures.
        episode = self.rng.choice(backlogs.EPISODES)
        self.note(episode.__name__)
        episode(self)

    def _finish(self):
        count = -1
        while self.model.open_names() or self.model.calls:
            if count == len(self.history.starts):
                self.report("Lost", f"{self.model.open_names()} never end")
                break
            count = len(self.history.starts)
            self.run_until(lambda: not (self.model.open_names() or self.model.calls), DONE_WITHIN)
        self.run_for(1)

    def _watch_waits(self):
        if not self._closed:
            self.model.check_waits(self.slots)
            self.world.after(TICK, self._watch_waits)


class _Worker(WorkerProcess):
    def __init__(self, sim, host, token):
        super().__init__(sim, (TEAM,), host=host, slots=sim.slots, token=token)
        self.worker.add_handler("work", self._work, raw=True)
        self.worker.add_handler("backlog", sim.backlog.handle, raw=True)
        self.worker.add_handler("page", self._page, raw=True)

    def _replace(self):
        """The simulation decides when."""

    async def _page(self, context, _):
        self._sim.events.append(context.event)

    async def _work(self, context, _):
        sim = self._sim
        work = sim.model.works[context.params["number"]]
        fate = work.fates.pop(0) if work.fates else "succeed"
        sim.note(f"call {work.name}, token {context.fencing_token}: {fate}")
        sim.history.starts.append(work.name)
        call, closes = sim.model.started(work, context.fencing_token), False
        try:
            await asyncio.sleep(sim.rng.choice((0.01, 0.01, 0.2, 1)))
            closes = fate in ("succeed", "die")
        finally:
            sim.closes[work.number] += closes
            sim.note(f"the call of {work.name} ends")
            sim.model.ended(call, closes=closes, rest=0 if closes else BACKOFF)
        if fate == "snooze":
            raise Snooze(BACKOFF)
        if fate == "die":
            raise Permanent("on purpose")
        if fate != "succeed":
            raise RetryLater(300 if fate == "fail for long" else BACKOFF)
