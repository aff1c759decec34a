"""Faults that random seeds with shards have found, as fixed steps under the same checks."""

import asyncio
from unittest import mock

import pytest

from tests.product_sim.sharded.busy import play
from tests.scheduler_sim.network import Connection
from tocsin.errors import NotFound
from tocsin.types import Job


@pytest.mark.parametrize("was_removed", [False, True])
def test_a_lost_response_does_not_add_a_second_shard(was_removed):
    async def add(sim, _):
        client, serve, lost = sim.users["admin"].client, Connection.serve_unary, []

        def note_first_call(connection, method, *call):
            if method.endswith("/AddShard") and not lost:
                lost.append(connection)
            serve(connection, method, *call)

        def respond(connection, response):
            if isinstance(response, Exception) and connection in lost:
                lost.clear()
            if connection in lost:
                sim.later(2, connection.reset)
            else:
                connection.down.send(connection.responses.put_nowait, response)

        if was_removed:
            await client.remove_shard((await client.add_shard(port_offset=100)).id)
        with mock.patch.multiple(Connection, serve_unary=note_first_call, _respond=respond):
            added = await client.add_shard(port_offset=200)
        assert lost
        assert [shard.id for shard in await client.list_shards()] == [0, added.id]
        assert added.id == 1 + was_removed
        done.append(True)

    done = []
    play(0, script=lambda sim: sim.do(add), limits={"pending_runs": 1_000})
    assert done, "a call was refused"


def test_concurrent_timers_follow_a_namespace_whose_shard_was_removed():
    async def write(sim, _):
        admin, team = sim.users["admin"].client, sim.users["alpha"].client

        async def trigger_thrice():
            calls = (team.trigger("alpha/none", delay=60) for _ in range(3))
            return [type(each) for each in await asyncio.gather(*calls, return_exceptions=True)]

        shard = await admin.add_shard(port_offset=100)
        await admin.wait_for_move(await admin.move_namespaces(["alpha"], to=shard.id))
        for _ in range(2):
            await trigger_thrice()
            await asyncio.sleep(2)
        await admin.wait_for_move(await admin.move_namespaces(["alpha"], to=0))
        await admin.remove_shard(shard.id)
        await asyncio.sleep(3)
        answers.extend(await trigger_thrice())

    answers = []
    play(0, script=lambda sim: sim.do(write), limits={"pending_runs": 1_000})
    assert answers == [NotFound] * 3


def test_a_write_with_a_newer_field_follows_a_namespace_whose_shard_was_removed():
    async def write(sim, _):
        admin, team = sim.users["admin"].client, sim.users["alpha"].client
        job = Job(name="alpha/a", handler="h", queue="alpha", parts=2, stop_on_failure=True)
        shard = await admin.add_shard(port_offset=100)
        await admin.wait_for_move(await admin.move_namespaces(["alpha"], to=shard.id))
        for _ in range(2):
            await team.apply_job(job, validate_only=True)
            await asyncio.sleep(2)
        await admin.wait_for_move(await admin.move_namespaces(["alpha"], to=0))
        await admin.remove_shard(shard.id)
        await asyncio.sleep(3)
        team._pool.directory._refreshed = sim.world.now  # The next lookup has to wait.
        done.append(await team.apply_job(job, validate_only=True))

    done = []
    play(0, script=lambda sim: sim.do(write), limits={"pending_runs": 1_000})
    assert done, "a call was refused"
