"""Swarm seeds in which several jobs fail, and users repair namespaces and single jobs."""

import asyncio
import random
from datetime import timedelta

from tests.product_sim import site
from tests.product_sim.actions import backfills
from tests.product_sim.swarm.watched import fail_for_good

DAY = timedelta(days=1)


async def repair_job(sim, job):
    if job in _scheduled(sim, site.team_of(job)):
        await sim.user_of(job).repair_undone(job, from_time=sim.yesterday)


async def repair_namespace(sim, job):
    if _scheduled(sim, team := site.team_of(job)):
        await sim.user_of(job).repair_undone(f"{team}/", from_time=sim.yesterday)


async def keep_repairing(sim, _):
    """Leaves time between repairs, in which their runs can fail again."""
    for _ in range(4):
        await asyncio.sleep(sim.rng.uniform(1, 3))
        repair = sim.rng.choice((repair_namespace, repair_job, repair_job))
        await repair(sim, sim.rng.choice(sim.jobs))


def _scheduled(sim, team):
    jobs = (life.definition for life in sim.history.jobs.values())
    return sorted(job.name for job in jobs if job.schedules and site.team_of(job.name) == team)


class Repairing:
    """A mixin for `Swarm`."""

    def __init__(self, seed, checks, verbose):
        super().__init__(seed, checks, verbose)
        rng = random.Random(f"repairs {seed}")
        self.yesterday = self.now() - DAY
        self.jobs = sorted({*self.jobs, *site.JOBS[:2]}, key=site.JOBS.index)
        self.periods = (2, 3, 4)
        self.behaviours += [fail_for_good] * len(self.behaviours) * rng.choice((2, 10))
        # These checks cannot tell a repair's runs from a backfill's. product_sim/rules plays both.
        self.actions = [each for each in self.actions if each not in backfills.ACTIONS]
        self.actions += [keep_repairing, backfills.repair] * rng.choice((2, 4))
