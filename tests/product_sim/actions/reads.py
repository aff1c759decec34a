"""Reads. The checks compare their answers with the model."""


def random_read(rng, sim):
    """The name and arguments of a client method that accepts `stale_ok`."""
    job = rng.choice(sim.jobs)
    team = job.partition("/")[0]
    return rng.choice(
        (
            *(("get_job", job), ("list_jobs",), ("list_runs", job), ("list_problems",)) * 2,
            *(("audit_jobs", job), ("list_occurrences", job), ("explain", job, sim.now())),
            *(("job_graph", job), ("job_grid", job), ("get_backfill", job), ("get_usage", team)),
            *(("get_demand", team), ("list_queues",)),
            ("get_run", rng.choice([*sim.history.runs, f"{job}/manual-none"])),
        )
    )


async def audit(sim, job):
    await sim.user_of(job).audit_jobs(job)
    await sim.user_of(job).list_occurrences(job)


ACTIONS = (audit,)
