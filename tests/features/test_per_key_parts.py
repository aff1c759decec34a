"""The leader ends the parts of a superseded run, also those that an upgrade finds."""

from contextlib import AsyncExitStack

import pytest

from tests.features.test_per_key import JOB, NOW, Target
from tests.support.async_waiting import until
from tests.support.old_schemas import leading_at
from tocsin.testing import Cluster
from tocsin_node.embedded import engine


@pytest.mark.slow
@pytest.mark.parametrize(("schema", "triggers"), [(9, 1), (9, 2), (10, 1)])
async def test_the_parts_of_an_old_input_never_run_after_the_new_one(schema, triggers, monkeypatch):
    monkeypatch.setattr(engine, "SCHEMA", schema)
    async with AsyncExitStack() as stack:
        stack.enter_context(leading_at(schema))
        c = await stack.enter_async_context(Cluster.embedded(nodes=3, now=NOW))
        target = Target(c)
        await target.start("queue_one", parts=2)
        old = await target.fail_once()

        async def parts():
            return {(await c.client.get_run(f"{old.name}@{part}")).state for part in "01"}

        await c.client.pause_job(JOB, hold=True)
        await target.define("per_key")
        for _ in range(triggers):
            await target.send("new")
            await c.advance("2m")
        assert await parts() == {"RETRY_WAIT" if schema == 9 else "CANCELLED"}
        monkeypatch.undo()
        await until(lambda: c._embedded._leader().group.replica.state.schema == engine.SCHEMA)
        await c.client.resume_job(JOB)
        assert await target.written() == ["new"] * triggers
        assert await parts() == {(await c.client.get_run(old.name)).state} == {"CANCELLED"}
