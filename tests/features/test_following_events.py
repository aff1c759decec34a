"""Undelivered events follow an edit of their subscription, judged by where they are sent."""

import pytest

from tocsin import Context, Job, Notify, Permanent, Worker
from tocsin.testing import Cluster


@pytest.mark.parametrize("is_partly_sent", [False, True])
async def test_waiting_events_go_to_the_corrected_destination(is_partly_sent):
    worker, sent = Worker(), []

    async def fail():
        raise Permanent("the disk is full")

    async def notify(ctx: Context, destination: str):
        """Like the built-in handler, it saves the recipients that it has reached."""
        if destination == "typo":
            if is_partly_sent:
                await ctx.save_checkpoint_async(b"ann")
            raise ConnectionError("no such recipient")
        sent.append((ctx.event.job, destination, ctx.checkpoint))

    def subscription(destination):
        payload, events = Job.json(destination=destination), Notify(["dead_letter"])
        return Job(name="ops", handler="notify", payload=payload, notify=events)

    worker.add_handler("fail", fail)
    worker.add_handler("notify", notify)
    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await cluster.client.apply_job(subscription("typo"))
        for name in "a", "b":
            await cluster.client.apply_job(name, handler="fail")
            await cluster.client.trigger(name)
        await cluster.advance("10m")
        await cluster.client.apply_job(subscription("team"))
        await cluster.advance("1h")
    reached = b"ann" * is_partly_sent
    assert sorted(sent) == [("default/a", "team", reached), ("default/b", "team", reached)]
