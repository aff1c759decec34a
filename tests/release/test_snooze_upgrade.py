"""Snoozes and timers by due time, through a held upgrade from 0.5.0, the way back, and its end."""

import contextlib

import pytest

from tests.release.test_held_upgrade import refusal
from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_5, python
from tests.support.upgrades import assert_same_state, until_schema
from tests.support.web_cluster import working
from tocsin import ApiError, AsyncClient, InvalidArgument, Snooze, Worker


async def later(context):
    raise Snooze("1d")


@pytest.mark.parametrize("release", [V0_5], ids=str)
async def test_a_snooze_fails_clearly_until_the_upgrade_is_final(mixed, release, released):
    nodes, config = mixed.scratch.node_ids, str(mixed.scratch.config)
    mixed.variables = {"TOCSIN_HOLD_SCHEMA": str(release.schema)}
    worker = Worker(config)
    worker.handler(later)

    def start(*, old):
        for node_id in nodes:
            mixed.start_node(node_id, released=old)

    async def waiting_run():
        name = (await client.trigger("a")).name

        async def waits():
            run = await client.get_run(name)
            return run.next_attempt_time and (run.next_attempt_time - run.create_time).days

        await mixed.until("the run waits for a day", waits)
        return await client.get_run(name)

    async def failed_run():
        run = await waiting_run()
        last = run.attempts[-1]
        assert (last.outcome, last.error.kind) == ("FAILED", "snooze-unsupported")
        assert (run.attempt_count, run.snooze_count) == (1, 0)
        refused = await refusal(client.apply_job("b", command="true", snooze="1m"))
        assert refused.reason == "SCHEMA_TOO_OLD"
        return run

    async def timers():
        return [run.key async for run in client.list_runs(sort="due")]

    async def is_final():
        with contextlib.suppress(ApiError):  # until every node has connected
            return await client.finalize_upgrade()

    start(old=True)
    async with AsyncClient(config, timeout=PATIENCE_S) as client, working(worker):
        await client.apply_job("a", handler="later", overlap="allow")
        start(old=False)
        await until_schema(mixed, client, release.schema, nodes)
        for key in "213":
            await client.trigger("a", key=key, delay=f"{key}d")
        held = await failed_run()
        assert await timers() == list("123")

        start(old=True)
        assert (await client.get_run(held.name)).attempts == held.attempts
        await failed_run()
        with pytest.raises(InvalidArgument, match="sort=due"):
            await timers()

        start(old=False)
        await mixed.until("the upgrade is final", is_final)
        run = await waiting_run()
        assert (run.snoozed, run.attempt_count) == (True, 0)
        assert await timers() == list("123")
        for words in ("get", run.name), ("get", run.name, "-o", "json"), ("list",):
            assert "snoozed until" in python(released, "-m", "tocsin", "-c", config, "run", *words)
        await assert_same_state(mixed, client)
