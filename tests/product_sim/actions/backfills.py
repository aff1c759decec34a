"""Backfills, and changing one's mind about them."""

import asyncio
from datetime import UTC, datetime, timedelta

from tests.product_sim.actions.jobs import edit
from tests.product_sim.actions.pauses import pause_queue
from tests.product_sim.actions.runs import some_runs
from tests.product_sim.actions.uses import uses


def _datetime(time_ms):
    return datetime.fromtimestamp(time_ms / 1_000, UTC)


@uses("misfire", "overlap", "start_deadline")
async def backfill(sim, job, *, again=False, user=None):
    rng = sim.rng
    since = sim.now() - timedelta(milliseconds=rng.randint(1_000, 10_000))
    if not again and (life := sim.history.jobs.get(job)):
        since = max(since, _datetime(life.first_mark_ms + 10))
    await (user or sim.user_of(job)).backfill(
        job,
        since,
        rng.choice((None, None, since + timedelta(seconds=2))),
        again=again,
        downstream=rng.random() < 0.5,
        max_concurrent_runs=rng.choice((0, 0, 1, 3)),
    )


@uses("needs", "after")
async def run_again(sim, job):
    await backfill(sim, job, again=True)


async def run_one_time_again(sim, job):
    """Lets a run cover several times, perhaps cancels it, and repeats only its nominal time."""
    await sim.user_of(job).pause_job(job, hold=False)
    await asyncio.sleep(sim.rng.uniform(0, 6))
    await sim.user_of(job).resume_job(job)
    if runs := [run for run in sim.history.runs.values() if run.life.name == job and run.times]:
        run = max(runs, key=lambda run: len(run.times))
        if sim.rng.random() < 0.5:
            await sim.user_of(job).cancel_runs([run.name])
        time = _datetime(run.shown.nominal_time_ms)
        await sim.user_of(job).backfill(job, time, time, again=True)


@uses("start_deadline")
async def repair_after_an_outage(sim, job):
    await pause_queue(sim, job)
    await edit_and_backfill(sim, job)


async def edit_and_backfill(sim, job):
    await edit(sim, job)
    await backfill(sim, job)


@uses("needs", "across_teams needs")
async def cancel_backfill(sim, job):
    """Sometimes first sends one of its runs to the back of the queue."""
    user = sim.rng.choice((None, sim.users["admin"]))
    await backfill(sim, job, again=sim.rng.random() < 0.8, user=user)
    await asyncio.sleep(sim.rng.random() * 0.3)
    if names := some_runs(sim, job, "PENDING")[: sim.rng.randint(0, 2)]:
        await sim.user_of(job).cancel_runs(names)
        await sim.user_of(job).retry_runs(names)
    await asyncio.sleep(sim.rng.random() * 1.5)
    await sim.user_of(job).cancel_backfill(job)


@uses("needs")
async def repair(sim, job):
    """Not among `ACTIONS`: the oracle cannot tell its runs from those of a backfill beside it."""
    life = sim.history.jobs.get(job)
    if life is not None and life.definition.schedules:
        since = sim.now() - timedelta(milliseconds=sim.rng.randint(1_000, 10_000))
        await sim.user_of(job).repair_undone(job, from_time=since)


ACTIONS = (
    *(backfill, run_again, edit_and_backfill),
    *(run_one_time_again, repair_after_an_outage, cancel_backfill) * 2,
)
