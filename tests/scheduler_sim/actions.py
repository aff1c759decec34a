"""What users do, through the real client. To add an action, list it in `ACTIONS`.

An action gets the simulation and a job name. Several begin at the same instant, mostly on one job.
"""

import asyncio
import contextlib
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from tests.scheduler_sim.workers import HANDLERS, QUEUES
from tocsin.errors import FailedPrecondition, InvalidArgument, Unavailable
from tocsin.schedule import Cron
from tocsin.types import After, Job, Need, OverlapPolicy, Queue, RateLimit, RetryPolicy
from tocsin_node.core.model import RunState

JOBS = ("default/a", "default/b", "default/c")
SCHEDULES = ((), (Cron("*/2 * * * * *"),), (Cron("*/3 * * * * *"),), (Cron("*/3 * * * * *"),))


def definition(sim, name):
    """A random definition, with a payload that no other has."""
    choice = sim.rng.choice
    job = Job(
        name=name,
        handler=choice(HANDLERS),
        queue=choice(QUEUES),
        payload=b'{"edit": %d}' % sim.number(),
        schedules=choice(SCHEDULES),
        overlap_policy=choice((OverlapPolicy.ALLOW, choice(list(OverlapPolicy)[:6]))),
        lease_duration=timedelta(seconds=choice((3, 4, 6))),
        attempt_timeout=choice((None, None, timedelta(seconds=2))),
        max_concurrent_runs=choice((0, 0, 0, 2)),
        concurrency_key=choice(("", "", "", "shared")),
        start_deadline=choice((None, None, None, timedelta(seconds=2))),
        after=choice(((), (After(JOBS[0], "ANY"),))) if name == JOBS[-1] else (),
        uncounted_drains=choice((0, 0, 1)),
        finish_within=choice((None, None, timedelta(seconds=1))),
        pause_after_failures=choice((0, 0, 0, 2)),
        start_paused=sim.rng.random() < 0.1,
        retry_policy=RetryPolicy(
            max_attempts=choice((1, 1, 2, 3)), initial_backoff=timedelta(seconds=choice((0.1, 1)))
        ),
    )
    if sim.rng.random() < 0.3:
        job = _fanned_out(sim, job)
    if name == JOBS[0] or not job.schedules or sim.rng.random() < 0.6:
        return job
    upstream = sim.history.state and sim.history.state.job(JOBS[0])
    if not upstream or not upstream.template.schedules:
        return job
    return replace(
        job,
        needs=[Need(JOBS[0], only=choice(("all", "last")), on_failure=choice(("wait", "fail")))],
        needs_timeout=timedelta(seconds=choice((2, 5))),
        overlap_policy=choice((OverlapPolicy.ALLOW, OverlapPolicy.QUEUE_ALL)),
    )


def _fanned_out(sim, job):
    choice = sim.rng.choice
    job = replace(
        job, start_deadline=None, max_parallel=choice((0, 1, 2)), tolerate=choice((0, 0, 1))
    )
    if sim.rng.random() < 0.5:
        return replace(job, parts=choice((2, 3, ("x", "y"))))
    return replace(job, each_host=True, max_concurrent_runs=0, host_wait=timedelta(seconds=2))


def _some_runs(sim, job, *states):
    runs = sim.history.state.runs.values()
    names = [run.name for run in runs if run.job == job and run.state in states]
    return sim.rng.sample(names, min(len(names), 3))


async def edit(sim, job):
    await sim.client.apply_job(definition(sim, job))


async def trigger(sim, job, *, ignore_pause=False):
    payload = b'{"trigger": %d}' % sim.number() if sim.rng.random() < 0.3 else None
    await sim.client.trigger(job, payload=payload, ignore_pause=ignore_pause)


async def trigger_later(sim, job):
    await sim.client.trigger(job, delay=sim.rng.choice((0.05, 1, 4)))


async def trigger_many(sim, job):
    await sim.client.trigger_many(
        [job, *sim.rng.choices(JOBS, k=sim.rng.randint(1, 6))], check=False
    )


async def retry(sim, job):
    """Also names active runs, which a cancellation may have ended by then."""
    states = RunState.FAILED, RunState.CANCELLED, RunState.PENDING, RunState.RETRY_WAIT
    if names := _some_runs(sim, job, *states):
        await sim.client.retry_runs(
            names,
            current_definition=sim.rng.random() < 0.6,
            downstream=sim.rng.random() < 0.3,
            check=False,
        )


async def rerun(sim, job):
    """Runs the last seconds again, with the jobs that need them."""
    since = datetime.fromtimestamp(sim.history.state.time_ms / 1000 - 4, UTC)
    await sim.client.backfill(job, since, again=True, downstream=True)


async def retry_all(sim, job):
    await sim.client.retry_matching("*", job, current_definition=sim.rng.random() < 0.6)


async def cancel_misfits(sim, job):
    """Gives up the runs that cannot take their job's definition, as an operator would."""
    held = [row.run for row in await sim.client.list_undone(job) if row.kind == "held"]
    if held:
        await sim.client.cancel_runs(held, check=False)


async def cancel(sim, job):
    if names := _some_runs(sim, job, RunState.PENDING, RunState.LEASED, RunState.RETRY_WAIT):
        await sim.client.cancel_runs(names, check=False)


async def cancel_all(sim, job):
    await sim.client.cancel_matching("*", job)


async def pause_job(sim, job):
    await sim.client.pause_job(job, hold=False)
    await asyncio.sleep(sim.duration())
    await sim.client.resume_job(job)


async def resume_job(sim, job):
    await sim.client.resume_job(job)


async def hold_job(sim, job):
    """Triggers during the hold, which then ends by a resume or by itself."""
    until = _soon(sim) if sim.rng.random() < 0.3 else None
    with contextlib.suppress(InvalidArgument):  # `until` passed on the way
        await sim.client.pause_job(job, hold=True, until=until)
    await asyncio.sleep(sim.duration())
    await trigger(sim, job, ignore_pause=True)
    if until is None:
        await asyncio.sleep(sim.duration())
        await sim.client.resume_job(job, skip=sim.rng.random() < 0.3)


async def pause_queue_until(sim, job):
    with contextlib.suppress(InvalidArgument):  # `until` passed on the way
        await sim.client.pause_queue(sim.rng.choice(QUEUES), until=_soon(sim))


def _soon(sim):
    return datetime.fromtimestamp(sim.history.state.time_ms / 1000 + sim.rng.uniform(1, 5), UTC)


async def pause_queue(sim, job):
    queue = sim.rng.choice(QUEUES)
    with contextlib.suppress(FailedPrecondition):  # it is stored, but a shard is behind
        await sim.client.pause_queue(queue)
    await asyncio.sleep(sim.duration())
    await sim.client.resume_queue(queue)


async def limit_queue(sim, job):
    choice = sim.rng.choice
    limit, rate = choice((0, 1, 3)), choice((None, RateLimit(5)))
    await sim.client.set_queue(
        Queue(name=choice(QUEUES), max_concurrent_runs=limit, rate_limit=rate)
    )


async def recreate(sim, job):
    """Sends both requests together, or one after the other."""
    deleted = sim.act(_delete, job)
    if sim.rng.random() < 0.5:
        await deleted
    await edit(sim, job)


async def _delete(sim, job):
    await sim.client.delete_job(job, cancel_active_runs=True)


async def drain_worker(sim, job):
    if sim.workers:
        deadline = sim.rng.choice((None, timedelta(seconds=1)))
        with contextlib.suppress(Unavailable):  # the worker did not acknowledge
            await sim.client.drain_worker(sim.rng.choice(sim.workers).id, deadline=deadline)


ACTIONS = (
    *(edit, trigger, trigger_many) * 2,
    *(trigger_later, retry, retry_all, cancel_misfits, cancel, cancel_all),
    *(hold_job, pause_queue_until, rerun),
    *(pause_job, pause_queue, limit_queue, recreate, drain_worker),
)
