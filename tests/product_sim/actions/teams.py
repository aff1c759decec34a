"""What a team does outside its own namespace."""

import contextlib

from tests.product_sim import definitions, site
from tests.product_sim.actions.reads import random_read
from tests.product_sim.actions.runs import UNFINISHED, some_runs
from tests.product_sim.actions.uses import uses
from tocsin.errors import ApiError


@uses("across_teams needs")
async def look_around(sim, job):
    user = sim.users[site.team_of(job)]
    for method, *args in ("list_runs", job), random_read(sim.rng, sim), random_read(sim.rng, sim):
        with contextlib.suppress(ApiError):
            await getattr(user, method)(*args)


async def use_the_other_team_s_job(sim, job):
    user = next(sim.users[team] for team in site.TEAMS if team != site.team_of(job))
    runs = some_runs(sim, job, *UNFINISHED, "FAILED") or [f"{job}/manual-none"]
    method, argument = sim.rng.choice(
        (
            *((method, job) for method in ("trigger", "pause_job", "resume_job", "delete_job")),
            *(("reconcile_runs", job), ("cancel_backfill", job), ("trigger_many", [job])),
            *(("cancel_runs", runs), ("retry_runs", runs)),
            *(("cancel_matching", "*"), ("retry_matching", "*")),
            ("apply_job", definitions.new(sim, job)),
        )
    )
    await getattr(user, method)(argument)


ACTIONS = (look_around, look_around, use_the_other_team_s_job)
