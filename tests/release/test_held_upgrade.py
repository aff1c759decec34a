"""A cluster of the last release tries this one with its schema held, goes back, and finalizes."""

import asyncio
import contextlib
import itertools
import json
import shutil
from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.load import Load
from tests.support.released import RELEASES, V0_5, newest_release_in_ci, python
from tests.support.upgrades import (
    assert_release_refuses,
    assert_same_state,
    make_leader,
    until_schema,
    write_until_compacted,
)
from tocsin import ApiError, FailedPrecondition, Job
from tocsin_node.core.command import SCHEMA
from tocsin_node.security.provision import secure_in_place

# Release 0.5.0 would store this job, and fail its runs.
NEWER_JOB = Job(
    name="newer",
    handler="http",
    payload=Job.json(url="https://example.com", poll_until=200, poll_url_header="Status"),
)
TURNS = Job(name="turns", handler="h", overlap_policy="PER_KEY")
DELAYED = Job(name="delayed", handler="h", fixed_delay=timedelta(minutes=5))


@pytest.fixture
def held(mixed, release):
    """Running nodes of the release. The variable stays set throughout, under both releases."""
    config = mixed.scratch.config
    config.write_text(config.read_text().replace("runs_per_job: 1000", "runs_per_job: 10000"))
    mixed.scratch.credentials = secure_in_place(config)
    mixed.variables = {"TOCSIN_HOLD_SCHEMA": str(release.schema)}
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=True)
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


async def use_schema_9(client, number):
    """A hold takes no feature away, and each leader finds the runs that the earlier ones stored."""
    jobs = (NEWER_JOB, TURNS, DELAYED)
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
    """Each leader reconciles a timer that the last one stored, and finds its listed parts."""
    await client.apply_job(f"listed-{number}", handler="h", parts={"listed": True})
    await client.trigger(f"listed-{number}")
    for each in range(number + 1):
        assert (await client.get_job(f"listed-{each}")).is_listed
    await client.apply_job("edited", handler="h", args={"version": number}, overlap="allow")
    changed = (await client.reconcile_runs("default/edited")).jobs
    assert sum(job.changed_count for job in changed) == number
    await client.trigger("edited", delay="1d")


@contextlib.asynccontextmanager
async def lost_and_restored(cluster, released, backup):
    """Stops every node. After the block, the release starts from a backup."""
    scratch = cluster.scratch
    for node_id in scratch.node_ids:
        scratch.kill(node_id)
        shutil.rmtree(scratch.folder / "data" / node_id)
    yield
    restore = "-m", "tocsin", "restore", backup, "-c", scratch.config
    await asyncio.to_thread(python, released, *restore)
    for node_id in scratch.node_ids:
        cluster.start_node(node_id, released=True)


@pytest.mark.parametrize("release", [V0_5], ids=str)
async def test_a_running_client_sends_nothing_newer_after_the_way_back(held, released, tmp_path):
    async with held.client() as client:
        client.timeout = 3 * PATIENCE_S
        for node_id in held.scratch.node_ids:
            held.start_node(node_id, released=False)
        await client.apply_job("remind", handler="h")
        for job in TURNS, DELAYED:
            assert (await refusal(client.apply_job(job))).reason == "SCHEMA_TOO_OLD"
        await client.backup(tmp_path / "last-held")

        async def is_final():
            with contextlib.suppress(ApiError):  # until every node has connected
                return await client.finalize_upgrade()

        await held.until("the upgrade is final", is_final)
        await client.apply_job(NEWER_JOB)
        await client.apply_jobs([TURNS, DELAYED])
        async with lost_and_restored(held, released, tmp_path / "last-held"):
            retrying = asyncio.ensure_future(client.apply_job(NEWER_JOB))
        assert (await refusal(retrying)).reason == "SCHEMA_TOO_OLD"
        for job in NEWER_JOB, TURNS, DELAYED:
            assert (await refusal(client.apply_jobs([job]))).reason == "SCHEMA_TOO_OLD"
        calls = (client.trigger("remind", key="k", delay="1d") for _ in range(10))
        assert len({run.name for run in await asyncio.gather(*calls)}) == 1
        assert [job.name async for job in client.list_jobs()] == ["default/remind"]


@newest_release_in_ci(RELEASES[4:])
async def test_an_upgrade_is_tried_rolled_back_and_finalized_under_load(held, release, released):
    scratch, nodes = held.scratch, held.scratch.node_ids
    async with held.client() as client:
        client.timeout = PATIENCE_S
        load = Load(held, client)
        await load.start(released | {"TOCSIN_ENDPOINTS": str(scratch.config)})
        await load.add_timers({"TOCSIN_ENDPOINTS": str(scratch.config)})
        await client.apply_job("tomorrow", handler="record", overlap="allow")
        tomorrow, rounds = [], itertools.count()

        async def roll(*node_ids, old):
            for node_id in node_ids:
                held.start_node(node_id, released=old)
                await make_leader(held, client, node_id)
                key = f"k{len(tomorrow)}"
                tomorrow.append(await client.trigger("tomorrow", key=key, delay="1d"))
                if release.schema >= 9:
                    await use_schema_9(client, next(rounds))
                if release.schema >= 10:
                    await use_schema_10(client, len(tomorrow) - 1)
                if release.schema >= 11:
                    await use_schema_11(client, len(tomorrow) - 1)
                await load.progress()

        finalize = "cluster", "upgrade", "finalize", "--yes", "-o", "json"
        early = held.tocsin(*finalize)
        assert json.loads(early.stdout) == {"schema": release.schema}
        assert f"has no schema {SCHEMA}" in early.stderr
        await roll(*nodes, old=False)
        await assert_release_restores_backup(held, client, released)
        await write_until_compacted(held, client, nodes)
        is_newer = release == V0_5
        waiting = await refusal(
            client.apply_job(NEWER_JOB) if is_newer else client._require_schema(SCHEMA, "it")
        )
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
        await use_schema_9(client, next(rounds))
        for name in [job.name async for job in client.list_jobs(filter="handler=h")]:
            await client.delete_job(name, cancel_active_runs=True)  # The audit would wait for them.
        await load.audit()
        await client.apply_job(NEWER_JOB)
        await assert_same_state(held, client)
        assert_release_refuses(held, release, "n1")
