"""Ordinary swarm seeds in which followers read their upstream run, and triggers have priorities.

The reads meet every other option and fault here, with each team's own credentials. A read may be
refused, but never wrong. `tests/product_sim/rules/following` also judges the refusals.
"""

import contextlib
import functools

from tests.product_sim import site
from tests.product_sim.actions.runs import _values, some_runs
from tocsin.errors import ResultUnavailable
from tocsin.types import RunState


def in_some_seeds(kind, seed):
    """No test pins a seed with this remainder."""
    return type(kind.__name__, (Following, kind), {}) if seed % 32 == 4 else kind


class Following:
    """A mixin for `Swarm`."""

    def __init__(self, seed, checks, verbose):
        super().__init__(seed, checks, verbose)
        self.features = list(dict.fromkeys([*self.features, "after"]))
        self.jobs = sorted({*self.jobs, *site.JOBS[:2]}, key=site.JOBS.index)
        self.actions += [trigger_with_priority, trigger_with_priority, read_chain]
        self.read_count = 0  # of the results that followers have checked

    def behaviour_for(self, context):
        behaviour = super().behaviour_for(context)

        @functools.wraps(behaviour)
        async def read_first(sim, worker, context):
            with contextlib.suppress(ResultUnavailable):
                await _read_upstream(sim, context)
            await behaviour(sim, worker, context)

        return read_first if context.upstream_run else behaviour


async def trigger_with_priority(sim, job):
    priority = sim.rng.choice((0, 5, 9))
    await sim.user_of(job).trigger(
        job, params=_values(sim, job), priority=priority, again=True, ignore_pause=True
    )


async def read_chain(sim, job):
    for name in some_runs(sim, job, "SUCCEEDED", "FAILED", "PENDING"):
        await sim.user_of(job).get_chain(name)


async def _read_upstream(sim, context):
    upstream = await context.upstream_async()
    if upstream.run != context.upstream_run:
        sim.fail(f"Upstream: {context.run} has read {upstream.run}")
    if site.team_of(upstream.run) != site.team_of(context.run):
        sim.fail(f"Upstream: {context.run} has read another team's {upstream.run}")
    with contextlib.suppress(ResultUnavailable):  # A run with parts has no result.
        _check_result(sim, context, upstream)
    async for _, part in upstream.parts_async():
        if part.state is RunState.SUCCEEDED:
            _check_result(sim, context, part)


def _check_result(sim, context, outcome):
    """No two calls return the same number."""
    returned = [call.result for call in sim.history.starts if call.run == outcome.run]
    if str(outcome.result).encode() not in returned:
        sim.fail(
            f"Upstream: {context.run} has read {outcome.result} as the result of {outcome.run}"
        )
    sim.read_count += 1
