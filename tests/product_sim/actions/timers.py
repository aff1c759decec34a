"""Setting, reading and cancelling timers by key."""

import asyncio

from tests.product_sim.actions.runs import _values

KEYS = ("order-7", "order-7", "order-7", "cus_Nf3X")


async def set_timers(sim, job):
    """Each call comes at about the time when the previous one's run is assigned."""
    rng, key = sim.rng, sim.rng.choice(KEYS)
    for _ in range(rng.randint(1, 4)):
        delay = rng.choice((None, 0.05, 0.3, 1, 6))
        await sim.user_of(job).trigger(
            job,
            key=key,
            keep_existing=rng.random() < 0.2,
            delay=delay,
            payload=b'{"timer": %d}' % sim.number(),  # It tells the oracle which call took effect.
            params=_values(sim, job),
        )
        await asyncio.sleep(max(0, min(delay or 0, 1) - rng.random() * 0.03))
        if rng.random() < 0.25:
            await sim.user_of(job).cancel_by_key(job, key)


async def cancel_timers(sim, job):
    await sim.user_of(job).cancel_by_key(job, sim.rng.sample(KEYS, 2))


async def set_timers_during_hold(sim, job):
    await sim.user_of(job).pause_job(job, hold=True)
    await set_timers(sim, job)
    await sim.user_of(job).resume_job(job, skip=sim.rng.random() < 0.7)


async def retry_after_cancelling(sim, job):
    await cancel_timers(sim, job)
    await sim.user_of(job).retry_matching("*", job, current_definition=False)


async def get_timer(sim, job):
    await sim.user_of(job).get_by_key(job, sim.rng.choice(KEYS), with_archived=False)


async def repeat_a_call(sim, job):
    """Sends an answered request again. The oracle is not told, so any effect is a violation."""
    if not sim.history.keyed_writes:
        return
    old = sim.rng.choice(sim.history.keyed_writes)
    client = old.user.client
    if old.method == "cancel_by_key":
        assert await client.cancel_by_key(old.job, old.keys, request_id=old.request_id) == old.reply
        return
    names = "key", "keep_existing", "delay", "payload", "params", "request_id"
    run = await client.trigger(old.name, **{name: getattr(old, name) for name in names})
    assert run.repeated
    assert (run.name, run.replaced, run.kept) == (
        old.reply.name,
        old.reply.replaced,
        old.reply.kept,
    )


ACTIONS = (
    *(set_timers, set_timers, set_timers, set_timers_during_hold),
    *(cancel_timers, retry_after_cancelling, get_timer, repeat_a_call),
)
