"""A triggered run that missed its start deadline stays visible after another run's success."""

import asyncio
from datetime import timedelta

from tests.cli.test_repair import tocsin  # noqa: F401
from tocsin import Context, Worker
from tocsin.types import Job, Notify


def test_it_is_overdue_and_shown_until_it_is_retried(tocsin):  # noqa: F811
    client, worker, calls, events = tocsin.client, Worker(), [], []

    def remind(_ctx: Context, customer: str):
        calls.append(customer)

    def hear(ctx: Context):
        events.append(ctx.event.kind)

    deadlines = {"start_deadline": timedelta(seconds=5), "finish_within": timedelta(minutes=1)}
    client.create_job(Job(name="remind", handler="remind", **deadlines))
    client.create_job(Job(name="ops", handler="hear", notify=Notify(["OVERDUE"])))
    missed = client.trigger("remind", key="a", args={"customer": "a"})
    client.cancel_runs([client.trigger("remind", args={"customer": "unwanted"}).name])
    tocsin.advance("10s")
    worker.add_handler("remind", remind)
    worker.add_handler("hear", hear)
    asyncio.run(tocsin.cluster.serve(worker))
    client.trigger("remind", key="b", args={"customer": "b"})
    tocsin.advance("2m")
    assert (calls, events) == (["b"], ["OVERDUE"])

    shown = f"1 triggered run; for the newest: tocsin run retry {missed.name}"
    assert shown in " ".join(tocsin("job get remind").stdout.split())
    tocsin(f"run retry {missed.name}")
    tocsin.advance("1s")
    assert calls == ["b", "a"]
    assert "missed deadline" not in tocsin("job get remind").stdout
