"""Pauses and holds. Each ends within its action, or by itself."""

import asyncio
from datetime import timedelta

from tests.product_sim import definitions, site
from tests.product_sim.actions.runs import trigger
from tests.product_sim.actions.uses import uses


@uses("misfire", "parts", "each_host")
async def pause(sim, job):
    await sim.user_of(job).pause_job(job, hold=sim.rng.random() < 0.5)
    await asyncio.sleep(sim.duration())
    await sim.user_of(job).resume_job(job, skip=sim.rng.random() < 0.5)


@uses("parts", "each_host")
async def skip_at_once(sim, job):
    """Starts a run, and at once drops whatever else has piled up."""
    await trigger(sim, job)
    await asyncio.sleep(sim.rng.random() * 0.2)
    await sim.user_of(job).pause_job(job, hold=True)
    await sim.user_of(job).resume_job(job, skip=True)


@uses("misfire")
async def edit_during_pause(sim, job):
    """Pauses a job to correct it. The edit keeps the paused times."""
    admin = sim.users["admin"]
    await admin.pause_job(job, hold=False)
    await asyncio.sleep(sim.duration())
    if life := sim.history.jobs.get(job):
        new = definitions.written(sim, life.definition)
        await admin.apply_job(new)
    await admin.resume_job(job)


async def pause_until(sim, job):
    until = sim.now() + timedelta(seconds=sim.lasting(sim.rng.uniform(2, 6)))
    await sim.user_of(job).pause_job(job, hold=sim.rng.random() < 0.5, until=until)


@uses("parts", "each_host", "after")
async def trigger_during_hold(sim, job):
    await trigger(sim, job)
    await asyncio.sleep(sim.rng.random() * 0.1)
    await sim.user_of(job).pause_job(job, hold=True)
    await asyncio.sleep(sim.rng.random())
    await trigger(sim, job)
    await asyncio.sleep(sim.rng.choice((1, 5)))
    await sim.user_of(job).resume_job(job, skip=sim.rng.random() < 0.3)


@uses("parts overlap", "start_deadline")
async def pause_queue(sim, job):
    admin, queue = sim.users["admin"], site.team_of(job)
    await admin.pause_queue(queue)
    await asyncio.sleep(sim.rng.uniform(0, 7))
    await admin.resume_queue(queue)


ACTIONS = (pause, skip_at_once, edit_during_pause, pause_until, trigger_during_hold, pause_queue)
