"""Updating waiting runs, and ending backoffs."""

import asyncio

from tests.product_sim.actions.jobs import edit
from tests.product_sim.actions.runs import some_runs, trigger


async def edit_and_update_runs(sim, job):
    if sim.rng.random() < 0.6:
        await trigger(sim, job, delay=sim.rng.choice((0.05, 1, 6)))
    await edit(sim, job)
    if sim.history.schema < 13:
        await sim.user_of(job).reconcile_runs(job)


async def end_backoffs(sim, _):
    """Watches for a while, because a backoff lasts only a second."""
    for _ in range(10):
        for job in sim.jobs:
            for name in some_runs(sim, job, "RETRY_WAIT", children=True):
                await sim.user_of(job).reschedule_run(name, delay=0)
        await asyncio.sleep(0.3)


ACTIONS = (edit_and_update_runs, edit_and_update_runs, end_backoffs) * 3
