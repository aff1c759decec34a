"""Creating, editing and deleting jobs."""

import asyncio
import contextlib

from tests.product_sim import definitions, site
from tests.product_sim.actions.uses import uses
from tocsin._specs.job_documents import layers, read_documents
from tocsin._specs.job_words import document_of, dumped
from tocsin.errors import FailedPrecondition


def _editor(sim, jobs):
    """Only an admin can store jobs that belong to both teams, or that connect them."""
    names = [name for job in jobs for name in (job.name, *definitions.upstream_of(job))]
    return sim.user_of(names[0]) if len(set(map(site.team_of, names))) == 1 else sim.users["admin"]


async def _singly(sim, jobs):
    for job in jobs:
        with contextlib.suppress(FailedPrecondition):
            await _editor(sim, [job]).apply_job(job)


async def _in_a_batch(sim, jobs):
    await _editor(sim, jobs).apply_jobs(jobs, check=False)


async def _from_a_file(sim, jobs):
    """As `tocsin job apply` stores a file."""
    text = "---\n".join(dumped(document_of(job)) for job in sim.rng.sample(jobs, len(jobs)))
    for layer in layers(read_documents({"jobs.yaml": text})):
        await _editor(sim, jobs).apply_jobs([document.job for document in layer], check=False)


async def _store(sim, names):
    jobs = []
    for name in names:
        if jobs and site.team_of(jobs[-1].name) == site.team_of(name) and sim.rng.random() < 0.25:
            jobs.append(definitions.twin(sim, jobs[-1], name))
        else:
            jobs.append(definitions.new(sim, name))
    await sim.rng.choice((_singly, _in_a_batch, _in_a_batch, _from_a_file))(sim, jobs)


async def create_all(sim, _):
    """Tries again with the jobs that were refused, such as those that need an unscheduled one."""
    for _ in range(3):
        if missing := [name for name in sim.jobs if name not in sim.history.jobs]:
            await _store(sim, missing)


@uses("after")
async def replace_several(sim, job):
    await _store(sim, [name for name in sim.jobs if name == job or sim.rng.random() < 0.5])


async def edit(sim, job):
    life = sim.history.jobs.get(job)
    is_small = life and sim.rng.random() < 0.6
    new = definitions.edited(sim, life.definition) if is_small else definitions.new(sim, job)
    await _editor(sim, [new]).apply_job(new)


@uses("other_queue")
async def replace_one(sim, job):
    await _store(sim, [job])


@uses("after", "needs")
async def recreate(sim, job):
    await sim.user_of(job).delete_job(
        job, cancel_active_runs=sim.rng.random() < 0.8, keep_archived_runs=False
    )
    await asyncio.sleep(sim.rng.choice((0, 0, sim.duration())))
    await _store(sim, [job])


ACTIONS = (replace_several, edit, edit, replace_one, recreate)
