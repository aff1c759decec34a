"""Swarm seeds in which a worker's open connections stall while TCP lives, and new ones work.

Their jobs have leases that are long enough for a worker to notice the silence.
"""

import asyncio
import contextlib
import math
import random
from dataclasses import replace
from unittest import mock

from tests.product_sim import definitions, site
from tests.product_sim.checks.check import Check
from tests.product_sim.swarm.twins import Variation
from tests.scheduler_sim.pacing import paced, without_parking, without_standbys
from tocsin.errors import LeaseLost
from tocsin_node.core.access import TOKEN_ID_LENGTH
from tocsin_node.service.access.tokens import bearer_hash

LEASES_S = (10, 10, 20, 30)
RETURNS_WITHIN = 35  # seconds from a stall, even for an idle worker


def in_some_seeds(kind, seed, *, is_paced):
    """Adds stalls to a kind of simulation, more often if its workers hold standbys."""
    if random.Random(f"stalls {seed}").random() < (0.3 if is_paced else 0.03):
        return type(kind.__name__, (Stalling, kind), {})
    return kind


class Stalling:
    """One handler call outlasts its lease, and its worker's connections stall meanwhile."""

    def __init__(self, seed, checks, verbose):
        super().__init__(seed, (*checks, LeasesAreKept), verbose)
        rng = random.Random(f"stall {seed}")
        self.lease_s = rng.choice(LEASES_S)
        self.stall_time = -math.inf
        self._calls_before_stall = rng.choice((0, 0, 1, 2, 5))
        # Workers take a few seconds to open their standbys.
        self._stall_after = rng.choice((0, 4, 4, 4)) + rng.choice((0.1, 3)) * rng.random()

    @property
    def is_calm(self):
        return super().is_calm and self.world.now > self.stall_time + RETURNS_WITHIN

    @property
    def undisturbed_for(self):
        """The seconds since the stall began, or since another fault ended."""
        return self.world.now - max(self._disturbed_time, self.stall_time)

    def behaviour_for(self, context):
        usual = super().behaviour_for(context)

        async def outlast_the_lease(sim, worker, context):
            self.later(self._stall_after, self._stall, worker)
            await asyncio.sleep(self.lasting(self._stall_after + self.lease_s + 1))
            await usual(sim, worker, context)

        if not self.faulty or context.job not in self.jobs:
            return usual
        self._calls_before_stall -= 1
        return outlast_the_lease if self._calls_before_stall == -1 else usual

    def play(self, script=None):
        def with_long_lease(sim, job, written=definitions.written):
            return written(sim, replace(job, lease_duration=definitions.seconds(self.lease_s)))

        with mock.patch.object(definitions, "written", with_long_lease):
            return super().play(script)

    def _stall(self, worker):
        self.note(f"fault: the connections of {worker.id} stall")
        self.stall_time = self.world.now
        worker.endpoint.stall()


class LeasesAreKept(Check):
    """While a new connection would reach the leader, a healthy worker keeps its leases.

    Its evidence is what `ctx.check()` tells a handler. A loss is excused unless the leader and the
    worker were both up for two thirds of the lease.
    """

    def __init__(self, sim):
        super().__init__(sim)
        self._calls = []
        self._down_time = -math.inf  # when a node or worker was last seen dead or frozen

    def called(self, run, call):
        self._calls.append(call)

    def tick(self):
        sim = self.sim
        loops = [node.loop for node in sim.cluster.nodes.values()]
        loops += [worker.session_loop for worker in sim.workers]
        if any(loop.frozen for loop in loops):
            self._down_time = sim.world.now
        up_for = min(sim.undisturbed_for, sim.world.now - self._down_time)
        calls, self._calls = [call for call in self._calls if not call.worker.dead], []
        for call in calls:
            cause = call.context.control.stopped()
            if isinstance(cause, LeaseLost):
                assert up_for < sim.lease_s * 2 / 3, f"{call.worker.id} lost {call.run}"
            elif cause is None and not call.ended:
                self._calls.append(call)


class WithStandbys(Variation):
    """The twin whose workers park their sessions. Both plays are paced, and meet the same faults.

    In the plain play, workers have either no standbys, or standbys that carry no sessions.
    """

    @contextlib.contextmanager
    def patches(self):
        plain = self.rng.choice((without_standbys, without_parking))
        standbys = contextlib.nullcontext() if self.is_varied else plain()
        with paced(interval_s=1, return_s=0.1), standbys:
            yield

    async def between(self, sim, team):
        if self.rng.random() < 0.75:
            return
        await asyncio.sleep(self.rng.choice((0.1, 1, 5)))
        if self.rng.random() < 0.3:
            await self._replace_token(sim, team)
        if self.rng.random() < 0.6:
            sim.note("fault: the workers' connections stall")
            for worker in sim.workers:
                worker.endpoint.stall()
        else:
            sim.note("fault: the leader changes")
            sim.cluster.change_leader(election=self.rng.uniform(0.01, 1.5))
        await asyncio.sleep(RETURNS_WITHIN)  # A second fault could rightly cost a lease.

    async def _replace_token(self, sim, team):
        """The workers' streams keep the old token, which is revoked around the next fault."""
        sim.note(f"the workers of {team} get a new token")
        admin, old = sim.clients["admin"], sim.tokens[team]
        roles = [f"worker:{queue}" for queue in site.queues_of(team)]
        sim.tokens[team] = (await admin.create_token(f"{team}-worker", roles)).secret
        for worker in sim.workers:
            if worker.endpoint.token == old:
                worker.endpoint.token = sim.tokens[team]
        token_id = bearer_hash(f"Bearer {old}")[:TOKEN_ID_LENGTH]
        delay_s = self.rng.choice((0, 0.5, 5))

        async def revoke():
            await asyncio.sleep(delay_s)
            await admin.revoke_token(token_id)

        sim.endpoint.loop.spawn(revoke())
