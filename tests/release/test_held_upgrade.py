"""A released cluster tries this release with its schema held, goes back, and finalizes."""

import json
import re
import shutil
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.async_waiting import until
from tests.support.cluster import PATIENCE_S
from tests.support.released import python
from tests.support.upgrades import (
    assert_release_refuses,
    assert_same_state,
    make_leader,
    start_load,
    start_release,
    until_schema,
    write_until_compacted,
)
from tocsin import FailedPrecondition, Job
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.schemas import FLOOR

POLLING = Job(
    name="polling",
    handler="http",
    payload=Job.json(url="https://example.com", poll_until=200, poll_url_header="Status"),
)
TURNS = Job(name="turns", handler="h", overlap_policy="PER_KEY")
DELAYED = Job(name="delayed", handler="h", fixed_delay=timedelta(minutes=5))
IN_ORDER = {
    "handler": "h",
    "overlap": "in_order",
    "params": {"account": {}},
    "concurrency_key": "a-{{param.account}}",
}


@pytest.fixture
def held(mixed, release):
    """Running nodes of the release. The variable stays set throughout, under both releases."""
    mixed.variables = {"TOCSIN_HOLD_SCHEMA": str(release.schema)}
    start_release(mixed, release)
    return mixed


async def refusal(call):
    with pytest.raises(FailedPrecondition) as caught:
        await call
    return caught.value


async def assert_release_restores_backup(cluster, client, released):
    file, folder = cluster.scratch.folder / "held.tocsin", cluster.scratch.folder / "restored"
    await client.backup(file)
    restore = "restore", file, "-c", cluster.scratch.config, "--data-dir", folder
    assert "restored entry" in python(released, "-m", "tocsin", *restore)
    shutil.rmtree(folder)


async def use_features(client, number):
    """A hold takes no feature away. `number` counts the earlier calls."""
    for use in use_schema_9, use_schema_10, use_schema_11, use_schema_12, use_schema_13:
        await use(client, number)


async def use_schema_9(client, number):
    """Each leader finds the runs that the earlier ones stored."""
    jobs = (POLLING, TURNS, DELAYED)
    await client.apply_jobs([replace(job, name=f"{job.name}-{number}") for job in jobs])
    for each in range(number + 1):
        await client.trigger(f"turns-{each}", key="k")
        for job in "turns", "delayed":
            runs = client.list_runs(f"default/{job}-{each}")
            assert [run.state.name async for run in runs] == ["PENDING"]


async def use_schema_10(client, number):
    """Each leader finds the teams' pauses that the earlier ones stored."""
    await client.pause_queue(f"team-{number}", "migration", "NAMESPACE", team=True)
    for each in range(number + 1):
        namespace = await client.get_queue(f"team-{each}", "NAMESPACE")
        assert (namespace.team_pause.note, namespace.admin_pause) == ("migration", None)


async def use_schema_11(client, number):
    """Each leader updates a timer that the last one stored, and finds its listed parts."""
    await client.apply_job(f"listed-{number}", handler="h", parts={"listed": True})
    await client.trigger(f"listed-{number}")
    for each in range(number + 1):
        assert (await client.get_job(f"listed-{each}")).is_listed
    await client.apply_job("edited", handler="h", args={"version": number}, overlap="allow")
    timers = [run.name async for run in client.list_runs("default/edited")]

    async def are_updated():
        payloads = [(await client.get_run(name)).payload for name in timers]
        return payloads == [Job.json(version=number)] * number

    await until(are_updated)
    await client.trigger("edited", delay="1d")


async def use_schema_12(client, number):
    """Each leader finds the lines of keys that the earlier ones stored."""
    await client.apply_job(f"line-{number}", **IN_ORDER)
    for each in range(number + 1):
        await client.trigger(f"line-{each}", params={"account": "a"})
        runs = client.list_runs(f"default/line-{each}")
        assert [run.state.name async for run in runs] == ["PENDING"] * (number - each + 1)


async def use_schema_13(client, number):
    """Each leader holds a timer that no longer fits its job, and finds the earlier ones."""
    job = f"misfit-{number}"
    stored = (await client.apply_job(job, **IN_ORDER)).job
    assert stored.hold_key
    await client.trigger(job, params={"account": "a"}, delay="1d")
    await client.apply_job(job, handler="h")

    async def are_held():
        rows = [row for row in await client.list_undone() if "misfit" in row.job]
        return [row.kind for row in rows] == ["held"] * (number + 1)

    await until(are_held)


def test_a_node_refuses_to_start_with_a_hold_below_the_floor(mixed):
    mixed.variables = {"TOCSIN_HOLD_SCHEMA": str(FLOOR - 1)}
    mixed.start_node("n1", released=False)
    assert mixed.scratch.processes["n1"].wait(PATIENCE_S) != 0
    assert re.search(rf"TOCSIN_HOLD_SCHEMA.*\b{FLOOR}\b", mixed.scratch.tail("n1"))
    assert not (mixed.scratch.folder / "data").exists()


async def test_an_upgrade_is_tried_rolled_back_and_finalized_under_load(held, release, released):
    scratch, nodes = held.scratch, held.scratch.node_ids
    async with held.client() as client:
        load = await start_load(held, client, released)
        await load.add_timers({"TOCSIN_ENDPOINTS": str(scratch.config)})
        await client.apply_job("tomorrow", handler="record", overlap="allow")
        tomorrow = []

        async def roll(*node_ids, old):
            for node_id in node_ids:
                held.start_node(node_id, released=old)
                await make_leader(held, client, node_id)
                key = f"k{len(tomorrow)}"
                tomorrow.append(await client.trigger("tomorrow", key=key, delay="1d"))
                await use_features(client, len(tomorrow) - 1)
                await load.progress()

        finalize = "cluster", "upgrade", "finalize", "--yes", "-o", "json"
        early = held.tocsin(*finalize)
        assert json.loads(early.stdout) == {"schema": release.schema}
        assert f"has no schema {SCHEMA}" in early.stderr
        await roll(*nodes, old=False)
        await assert_release_restores_backup(held, client, released)
        await write_until_compacted(held, client, nodes)
        waiting = await refusal(client._require_schema(SCHEMA, "it"))
        assert (waiting.reason, waiting.metadata["held_by"]) == ("SCHEMA_TOO_OLD", "n1,n2,n3")
        findings = json.loads(held.tocsin("doctor", "-o", "json").stdout)["findings"]
        (finding,) = [each for each in findings if each["subject"] == "log format"]
        assert finding["level"] == "warning"
        assert "cluster upgrade finalize" in finding["fix"]
        assert held.tocsin("cluster", "status").returncode == 0

        await roll(*nodes, old=True)
        await roll("n1", "n2", old=False)
        assert "not supported by n3" in str(await refusal(client.finalize_upgrade()))
        await roll("n3", old=False)
        await until_schema(held, client, release.schema, nodes)
        done = held.tocsin(*finalize)
        assert json.loads(done.stdout) == {"schema": SCHEMA}
        assert "older release" not in done.stderr
        await until_schema(held, client, SCHEMA, nodes)
        for run in tomorrow:
            found = await client.get_run(run.name)
            assert (found.state.name, found.due_time) == ("PENDING", run.due_time)
            assert (await client.trigger("tomorrow", key=run.key)).name == run.name
        await use_features(client, len(tomorrow))
        for name in [job.name async for job in client.list_jobs(filter="handler=h")]:
            await client.delete_job(name, cancel_active_runs=True)  # The audit would wait for them.
        await load.audit()
        await assert_same_state(held, client)
        assert_release_refuses(held, "n1")
