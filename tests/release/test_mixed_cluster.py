"""Released and current nodes, clients and workers work together, as during a rolling upgrade."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.release.single_node import USER_PROGRAM
from tests.support.cluster import PATIENCE_S
from tests.support.released import each_release, extract, newest_release_in_ci, python
from tests.support.upgrades import assert_same_state, make_leader, write_until_compacted
from tocsin import ApiError, AsyncClient, Calendar, Cron, Job


async def stored_jobs(client):
    """Without the last run and last success, which released nodes do not report."""
    return [
        replace(job, last_run="", last_run_state=None, last_run_time=None, last_success_time=None)
        async for job in client.list_jobs()
    ]


@newest_release_in_ci()
@pytest.mark.parametrize("majority_released", [True, False], ids=["released", "current"])
async def test_a_mixed_cluster_replicates_installs_snapshots_and_upgrades(
    mixed, released, majority_released
):
    is_released = {"n1": majority_released, "n2": majority_released, "n3": not majority_released}
    for node_id, old in is_released.items():
        mixed.start_node(node_id, released=old)
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        # The leader has one version; its followers, the client and the workers have the other.
        await make_leader(mixed, client, "n3")
        python(released if majority_released else {}, USER_PROGRAM, mixed.scratch.config)
        yearly = Cron("0 3 29 2 *", time_zone="Europe/Berlin")
        await client.create_job(Job(name="zoned", handler="h", schedules=[yearly]))
        await assert_same_state(mixed, client)

        # n3 can catch up only from a snapshot that the other version wrote.
        mixed.scratch.kill("n3")
        await write_until_compacted(mixed, client, ["n1", "n2"])
        mixed.start_node("n3", released=is_released["n3"])
        await assert_same_state(mixed, client)

        # With n2 down, every election and commit needs both versions.
        mixed.scratch.kill("n2")
        for node_id in ("n1", "n3"):
            await make_leader(mixed, client, node_id)
            await client.create_job(Job(name=f"via-{node_id}", handler="h"))

        jobs = await stored_jobs(client)
        runs = {run.name: run.result async for run in client.list_runs()}
        assert (len(jobs), len(runs)) == (6, 3)
        for node_id in ("n2", "n1" if majority_released else "n3"):
            mixed.start_node(node_id, released=False)
            await assert_same_state(mixed, client)
        assert await stored_jobs(client) == jobs
        assert {run.name: run.result async for run in client.list_runs()} == runs
    assert not mixed.scratch.dead()


async def test_new_schedule_syntax_and_descriptions_wait_for_the_upgrade(mixed):
    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id != "n3")
    crons = ("0 0 LW * *", "0 0 L-3 * *", "@every 2w from 2027-03-01T09:00")
    jobs = [Job(name="a", handler="h", schedules=[Cron(expr)]) for expr in crons]
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        await make_leader(mixed, client, "n3")
        for job in (*jobs, Job(name="a", handler="h", description="new")):
            with pytest.raises(ApiError, match="needs schema 5"):
                await client.create_job(job)
            assert [each.reason for each in await client.apply_jobs([job])] == ["SCHEMA_TOO_OLD"]
        with pytest.raises(ApiError, match="needs schema 5"):
            await client.apply_calendar(Calendar(name="c", crons=["* * LW * *"]))


async def test_an_upgraded_cluster_warns_about_byte_limits_but_is_healthy(mixed):
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        for old in (True, False):
            for node_id in mixed.scratch.node_ids:
                mixed.start_node(node_id, released=old)
            await client.apply_job(Job(name="job", handler="h"))

        async def warns():
            status = mixed.tocsin("cluster", "status")
            return status.returncode == 0 and "set limits.total_outputs" in status.stdout

        await mixed.until("status warns and exits with 0", warns)


@each_release
def test_the_released_client_cli_and_workers_work_with_current_nodes(three, released):
    python(released, USER_PROGRAM, three.scratch.config)
    assert not three.scratch.dead()


@each_release
def test_the_harness_imports_the_released_source(released):
    files = python(
        released, "-c", "import tocsin as a, tocsin_node as b; print(a.__file__); print(b.__file__)"
    )
    assert [str(Path(file).parents[1]) for file in files.splitlines()] == released[
        "PYTHONPATH"
    ].split(":")


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip), ("true", pytest.fail)])
def test_missing_history_skips_except_in_ci(tmp_path, monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises(
        (pytest.skip.Exception, pytest.fail.Exception), match="full clone"
    ) as raised:
        extract(tmp_path, "0" * 40)
    assert raised.type is outcome.Exception
