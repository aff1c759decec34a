"""Actions that make runs compete, or that take away what they need. Each ends by itself."""

import asyncio
from datetime import timedelta
from functools import partial

from tests.product_sim import definitions, site
from tests.product_sim.actions.runs import trigger
from tests.product_sim.actions.uses import uses
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.types import Queue, RateLimit


async def change_option(sim, job):
    if life := sim.history.jobs.get(job):
        await sim.users["admin"].apply_job(definitions.with_other_option(sim, life.definition))


async def trigger_several(sim, job):
    for _ in range(sim.rng.randint(2, 4)):
        await trigger(sim, job, delay=sim.rng.choice((None, None, 0.3, 1, 2)))


async def flood(sim, job):
    """Fills a low limit on pending runs."""
    room = min(sim.limits["pending_runs"], 40) - len(sim.history.waiting())
    if room > 0 and len(sim.history.starts) < 60:
        await sim.users["admin"].trigger_many([job] * room)


async def limit_queue(sim, job):
    """Or the namespace."""
    admin, rng = sim.users["admin"], sim.rng
    scope = {"name": site.team_of(job), "kind": rng.choice(("QUEUE", "NAMESPACE"))}
    limit = rng.choice(({"max_concurrent_runs": rng.randint(1, 2)}, {"rate_limit": RateLimit(2)}))
    try:
        await admin.set_queue(Queue(**scope, **limit))
        await asyncio.sleep(rng.uniform(0, 7))
    finally:
        await admin.set_queue(Queue(**scope))


@uses("", "parts overlap", "start_deadline")
async def pause_namespace(sim, job):
    """As the team or as the admin, so that repeats of this action overlap in every way."""
    team, rng = site.team_of(job), sim.rng
    user, seconds = sim.users[rng.choice((team, "admin"))], rng.uniform(0.5, 5)
    scope = {"kind": "NAMESPACE", "team": rng.random() < 0.2}
    if rng.random() < 0.4:
        until = sim.now() + timedelta(seconds=seconds)
        await user.pause_queue(team, **scope, until=until, silent=rng.random() < 0.5)
    else:
        await user.pause_queue(team, **scope)
        await asyncio.sleep(seconds)
        await user.resume_queue(team, **scope, force=True)  # Other actions edit its jobs.


async def _change_policy(sim, team, queues, **quotas):
    apply = partial(sim.users["admin"].apply_access, reinstate=sim.reinstates)
    try:
        await apply(AccessPolicy(namespaces=[NamespacePolicy(team, queues, **quotas)]))
        await asyncio.sleep(sim.duration())
    finally:
        await apply(AccessPolicy(namespaces=[NamespacePolicy(team, site.queues_of(team))]))


@uses("priority")
async def cap_priority(sim, job):
    team = site.team_of(job)
    await _change_policy(sim, team, site.queues_of(team), max_priority=sim.rng.choice((0, 5)))


async def lower_quota(sim, job):
    team = site.team_of(job)
    await _change_policy(sim, team, site.queues_of(team), max_pending_runs=sim.rng.choice((1, 3)))


async def fill_payload_quota(sim, job):
    """Leaves room for a short list of parts at most."""
    team = site.team_of(job)
    most = sim.replicas.state_of(team).usage.payloads[team] + sim.rng.choice((1, 4))
    await _change_policy(sim, team, site.queues_of(team), max_payload_bytes=most)


@uses("", "other_queue")
async def withdraw_queue(sim, job):
    team = site.team_of(job)
    await _change_policy(sim, team, [f"{team}-big"])


async def withdraw_policy(sim, job):
    """A slip in the access file. The team keeps its runs, but sees them only if reinstated."""
    await _change_policy(sim, site.team_of(job), [])


ACTIONS = (
    *(trigger_several, flood, limit_queue, cap_priority, lower_quota),
    *(withdraw_queue, withdraw_policy, pause_namespace),
)
