"""Subscriptions, and the pauses that hold back events. Only some seeds have subscriptions."""

import asyncio
import random
from dataclasses import replace
from datetime import timedelta

from tests.product_sim import definitions, site
from tests.product_sim.actions.runs import trigger
from tocsin.types import Job, Notify

EVENTS = ("DEAD_LETTER", "RECOVERED")


async def subscribe(sim, _):
    rng = random.Random(f"labels {sim.seed}")
    for name in site.SUBSCRIPTIONS:
        team = site.team_of(name)
        if name == site.ALL_NAMESPACES:
            queue, notify = "notifications", Notify(EVENTS, all_namespaces=True)
        else:
            queue, notify = team, Notify(EVENTS, after_failures=sim.rng.choice((0, 1)))
        labels = rng.choice(({}, {}, *definitions.OWNERS))
        notify = replace(notify, labels=labels, include_labels=rng.random() < 0.5)
        sim.subscriptions[name] = notify
        job = Job(name=name, handler="notify", queue=queue, notify=notify)
        await sim.users[team].client.create_job(job)


async def _trigger_some(sim, job):
    for _ in range(sim.rng.randint(1, 4)):
        await trigger(sim, job)
        await asyncio.sleep(sim.rng.random())


def _soon(sim):
    return sim.now() + timedelta(seconds=sim.lasting(sim.rng.uniform(2, 6)))


async def pause_silently(sim, job):
    await sim.user_of(job).pause_job(
        job, hold=sim.rng.random() < 0.3, until=_soon(sim), silent=True
    )
    await _trigger_some(sim, job)


async def pause_queue_silently(sim, job):
    """Only runs that have started can fail during the pause."""
    await trigger(sim, job)
    await asyncio.sleep(sim.rng.random() * 0.1)
    await sim.users["admin"].pause_queue(site.team_of(job), until=_soon(sim), silent=True)


async def pause_subscription(sim, job):
    name = sim.rng.choice([each for each in site.SUBSCRIPTIONS if site.watches(each, job)])
    user = sim.users[site.team_of(name)]
    await user.pause_job(name, hold=False)
    await _trigger_some(sim, job)
    await user.resume_job(name)


ACTIONS = (*(pause_silently, pause_subscription) * 2, pause_queue_silently)
