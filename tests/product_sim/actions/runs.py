"""Triggering, cancelling and retrying runs."""

import asyncio

from tests.product_sim import site
from tests.product_sim.actions.jobs import edit
from tests.product_sim.actions.uses import uses
from tests.product_sim.checks.executions import part_names

UNFINISHED = ("PENDING", "LEASED", "RETRY_WAIT")


def some_runs(sim, job, *states, children=False):
    names = [
        run.name
        for run in sim.history.runs.values()
        if run.life.name == job and run.state in states and (children or not run.parent)
    ]
    return sim.rng.sample(names, min(len(names), sim.rng.randint(1, 3)))


def _values(sim, job):
    life, values = sim.history.jobs.get(job), {}
    for param in life.definition.params if life else ():
        if param.default is None or sim.rng.random() < 0.7:
            others = (True,) if isinstance(param.default, bool) else (7,)
            values[param.name] = sim.rng.choice(param.choices or others)
    return values


async def trigger(sim, job, delay=None):
    """One for now passes the runs of any hold. The other kinds of trigger wait for the resume."""
    payload = b'{"trigger": %d}' % sim.number() if sim.rng.random() < 0.2 else None
    return await sim.user_of(job).trigger(
        job,
        payload=payload,
        params=_values(sim, job),
        delay=delay,
        again=delay is None,
        ignore_pause=delay is None,
    )


@uses("overlap")
async def trigger_later(sim, job):
    await trigger(sim, job, delay=sim.rng.choice((0.05, 1, 2.5, 6)))


@uses("parts after", "each_host after")
async def try_some_children(sim, job):
    """Triggers a partial run, and sometimes retries it with an edited definition."""
    if (life := sim.history.jobs.get(job)) is None:
        return
    names = part_names(life.definition) or site.hosts_of(life.definition.queue)
    run = await sim.user_of(job).trigger(
        job,
        params=_values(sim, job),
        delay=sim.rng.choice((None, None, 1)),
        only=sim.rng.sample(names, sim.rng.randint(1, len(names))),
    )
    if sim.rng.random() < 0.3:
        await sim.user_of(job).cancel_runs([run.name])
        await edit(sim, job)
        await sim.user_of(job).retry_runs([run.name], current_definition=True)


@uses("overlap")
async def reschedule(sim, job):
    """Mostly moves a delayed run. Other runs must be refused."""
    if sim.rng.random() < 0.6:
        names = [(await trigger(sim, job, delay=sim.rng.choice((0.05, 1, 6)))).name]
    else:
        names = some_runs(sim, job, *UNFINISHED, "CANCELLED", children=True)
    for name in names * sim.rng.randint(1, 2):
        await asyncio.sleep(sim.rng.choice((0, sim.duration())))
        await sim.user_of(job).reschedule_run(name, delay=sim.rng.choice((0, 0.05, 1, 4)))


async def trigger_many(sim, job):
    await sim.users["admin"].trigger_many(
        [job, *sim.rng.choices(sim.jobs, k=sim.rng.randint(1, 5))]
    )


async def cancel(sim, job):
    if names := some_runs(sim, job, *UNFINISHED, children=sim.rng.random() < 0.3):
        await sim.user_of(job).cancel_runs(names)


async def cancel_all(sim, job):
    await sim.user_of(job).cancel_matching("*", job)


@uses("after", "needs")
async def retry(sim, job):
    random = sim.rng.random
    if names := some_runs(sim, job, "FAILED", "CANCELLED"):
        await sim.user_of(job).retry_runs(
            names, current_definition=random() < 0.5, downstream=random() < 0.3
        )


async def retry_all(sim, job):
    await sim.user_of(job).retry_matching("*", job, current_definition=sim.rng.random() < 0.5)


@uses("needs")
async def ignore_needs(sim, job):
    if names := some_runs(sim, job, "PENDING", "FAILED"):
        await sim.user_of(job).retry_runs(names, ignore_needs=True)


async def cancel_and_retry(sim, job):
    if names := some_runs(sim, job, *UNFINISHED):
        await sim.user_of(job).cancel_runs(names)
        await asyncio.sleep(sim.rng.choice((0, sim.duration())))
        await sim.user_of(job).retry_runs(names, current_definition=sim.rng.random() < 0.3)


@uses("parameters", "each_host other_queue")
async def correct_and_retry(sim, job):
    """Tries the job out, edits it, and retries what did not succeed with the new definition."""
    run = await trigger(sim, job)
    await asyncio.sleep(sim.rng.choice((0, sim.duration())))
    await sim.user_of(job).cancel_runs([run.name])
    await edit(sim, job)
    names = dict.fromkeys([run.name, *some_runs(sim, job, "FAILED", "CANCELLED")])
    await sim.user_of(job).retry_runs(list(names), current_definition=True)


@uses("parts overlap", "after")
async def fill_the_limit(sim, job):
    for _ in range(min(sim.limits["pending_runs"], 8)):
        await trigger(sim, job, delay=6)


ACTIONS = (
    *(trigger, trigger_later, trigger_later, reschedule, trigger_many, cancel, cancel_all),
    *(retry, retry_all, ignore_needs, cancel_and_retry, correct_and_retry, correct_and_retry),
    *(fill_the_limit, try_some_children),
)
