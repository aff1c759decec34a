"""Flood seeds: one job's events fill every subscription, whose limits are low and sender is slow.

Other jobs fail once meanwhile. The sender of each subscription that watches such a job must be
called with its dead letter (reference/notifications.md, "Floods").
"""

import asyncio
import json
from collections import Counter

from tests.product_sim import site
from tests.product_sim.definitions import seconds
from tests.product_sim.swarm import twins
from tests.scheduler_sim.faults import hand_over, kill_leader
from tests.scheduler_sim.workers import WorkerProcess
from tests.support import bounds
from tocsin.errors import Permanent
from tocsin.types import Job, Notify, RetryPolicy

NOISY = "alpha/noisy"
EVERYTHING = "admin/everything"
QUEUE = "admin-notifications"
OTHER_EVENTS = ("RECOVERED", "ATTEMPT_FAILED", "SUCCEEDED")


class LowLimits(twins.Variation):
    def patches(self):
        rng = self.rng
        limits = {
            "WAITING_MAX": rng.choice((2, 4)),
            "RESERVED": 1,
            "SUCCESSES_MAX": 2,
            "FIRSTS_MAX": rng.choice((2, 4, 100)),
        }
        return bounds.lowered({f"rules.events.notifications.{k}": v for k, v in limits.items()})


def play(seed, *, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    return Flood(seed, verbose).play()


class Flood(twins.Play):
    """Besides each team's own subscription, an admin's watches all namespaces.

    Attributes:
        failed: the runs whose handlers have failed for good, by job.
        heard: the dead letters that senders were called with, by subscription and job.
    """

    def __init__(self, seed, verbose):
        super().__init__(seed, LowLimits, verbose, is_varied=True)
        self.failed, self.heard = Counter(), Counter()
        self._send_s = self.rng.choice((0.5, 1.5))
        count = self.rng.randint(1, 6)
        self._quiet = [f"{self.rng.choice(site.TEAMS)}/quiet{number}" for number in range(count)]

    @property
    def has_dropped(self):
        return self.heard["alpha/ops", NOISY] < self.failed[NOISY]

    def behaviour_for(self, context):
        payload = self.history.starts[-1].payload

        async def send(sim, worker, context):
            await asyncio.sleep(self._send_s)
            for event in context.event, *context.event.events:
                self.heard[context.job, event.job] += event.kind == "DEAD_LETTER"

        async def work(sim, worker, context):
            fate = json.loads(payload)["fate"]
            if fate == "fail":
                self.failed[context.job] += 1
                raise Permanent("on purpose")
            if (fate, context.attempt) == ("fail once", 1):
                raise ConnectionError

        return send if context.event else work

    def random_steps(self):
        rng = self.rng
        self._do(self._create())
        WorkerProcess(self, (QUEUE,), token=site.ROOT_TOKEN)
        fates = ["fail"] * 4 + rng.sample(("fail", "fail once", "succeed"), 2)
        steps = [(NOISY, rng.choice(fates)) for _ in range(rng.choice((15, 30)))]
        for job in self._quiet:
            steps.insert(rng.randint(8, len(steps)), (job, "fail"))
        fault_step = rng.choice((None, rng.randrange(len(steps))))
        for number, (job, fate) in enumerate(steps):
            self.note(f"trigger {job}: {fate}")
            payload = json.dumps({"fate": fate}).encode()
            self._do(self.clients[site.team_of(job)].trigger(job, payload=payload))
            if number == fault_step:
                self.inject(rng.choice((hand_over, kill_leader)))
            self.run_for(rng.choice((0, 0, 0.05, 0.3)))

    def recover(self):
        self.run_until(lambda: not self._unheard(), twins.EPISODE_WITHIN / 5)
        for subscription, job in self._unheard():
            self.fail(f"Flood: {subscription} never sent the failure of {job}")
        self.run_for(0)
        self._do(self.settle())

    def _unheard(self):
        return [
            (subscription, job)
            for job in (*self._quiet, NOISY)
            for subscription in (EVERYTHING, f"{site.team_of(job)}/ops")
            if not self.heard[subscription, job]
        ]

    async def _create(self):
        rng = self.rng
        events = ["DEAD_LETTER", *rng.sample(OTHER_EVENTS, rng.randint(0, 3))]
        summary = rng.choice((None, None, seconds(2)))
        notify = Notify(events, all_namespaces=True, summary=summary)
        self.note(f"{EVERYTHING}: {notify}")
        admin = self.clients["admin"]
        await admin.create_job(Job(name=EVERYTHING, handler="two", queue=QUEUE, notify=notify))
        retries = RetryPolicy(max_attempts=5, initial_backoff=seconds(1), max_backoff=seconds(1))
        for name in NOISY, *self._quiet:
            team = site.team_of(name)
            fields = {"queue": team, "overlap_policy": "ALLOW", "retry_policy": retries}
            await self.clients[team].create_job(Job(name=name, handler="one", **fields))
