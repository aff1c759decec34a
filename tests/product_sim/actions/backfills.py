"""Backfills, and changing one's mind about them."""

import asyncio
from datetime import UTC, datetime, timedelta

from tests.product_sim.actions.jobs import edit
from tests.product_sim.actions.runs import some_runs


async def backfill(sim, job, *, again=False):
    rng = sim.rng
    since = sim.now() - timedelta(milliseconds=rng.randint(1_000, 10_000))
    if not again and (life := sim.history.jobs.get(job)):
        since = max(since, datetime.fromtimestamp(life.first_mark_ms / 1_000 + 0.01, UTC))
    await sim.user_of(job).backfill(
        job,
        since,
        rng.choice((None, since + timedelta(seconds=2))),
        again=again,
        downstream=rng.random() < 0.5,
        max_concurrent_runs=rng.choice((0, 0, 1, 3)),
    )


async def run_again(sim, job):
    await backfill(sim, job, again=True)


async def edit_and_backfill(sim, job):
    await edit(sim, job)
    await backfill(sim, job)


async def cancel_backfill(sim, job):
    """Sometimes first sends one of its runs to the back of the queue."""
    await backfill(sim, job, again=sim.rng.random() < 0.8)
    await asyncio.sleep(sim.rng.random() * 0.3)
    if names := some_runs(sim, job, "PENDING")[: sim.rng.randint(0, 2)]:
        await sim.user_of(job).cancel_runs(names)
        await sim.user_of(job).retry_runs(names)
    await asyncio.sleep(sim.rng.random() * 1.5)
    await sim.user_of(job).cancel_backfill(job)


ACTIONS = (backfill, run_again, run_again, edit_and_backfill, cancel_backfill, cancel_backfill)
