"""Released and current nodes, clients and workers work together, as during a rolling upgrade."""

from pathlib import Path

import pytest

from tests.release.single_node import USER_PROGRAM
from tests.support.cluster import PATIENCE_S
from tests.support.released import each_release, extract, python
from tests.support.upgrades import assert_same_state, make_leader, write_until_compacted
from tocsin import AsyncClient, Cron, Job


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

        jobs = [job async for job in client.list_jobs()]
        runs = {run.name: run.result async for run in client.list_runs()}
        assert (len(jobs), len(runs)) == (6, 3)
        for node_id in ("n2", "n1" if majority_released else "n3"):
            mixed.start_node(node_id, released=False)
            await assert_same_state(mixed, client)
        assert [job async for job in client.list_jobs()] == jobs
        assert {run.name: run.result async for run in client.list_runs()} == runs
    assert not mixed.scratch.dead()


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
