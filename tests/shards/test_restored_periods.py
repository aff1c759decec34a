"""The periods of runs after a real restore, and how `tocsin cluster resume` shows them."""

import asyncio
import shutil
import time
from datetime import timedelta
from itertools import pairwise

import pytest
from click.testing import CliRunner

from tests.shards.test_sharded_backup import stop, tocsin
from tests.support.api import until
from tests.support.shards import sharded
from tocsin import Cron, Job
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.cli import cli
from tocsin_node.core.model import utc_text
from tocsin_node.leader.upgrade import Upgrade

EACH_SECOND = {"handler": "h", "schedules": [Cron("* * * * * *")]}


@pytest.mark.parametrize(("shards", "flags"), [(1, []), (2, ["--no-paused"])])
async def test_no_run_covers_both_sides_of_a_restore(tmp_path, monkeypatch, shards, flags):
    file, config, last = tmp_path / "backup", ("-c", str(tmp_path / "cluster.yaml")), shards - 1
    async with sharded(tmp_path, shards, secured=True) as cluster:
        async with cluster.client() as client:
            policy = AccessPolicy(namespaces=[NamespacePolicy("team", ["default"])])
            await client.apply_access(policy, merge=True)
            if last:
                await cluster.place("team", last)
            grace = timedelta(seconds=1)
            await client.create_job(Job(name="team/paused", misfire_grace=grace, **EACH_SECOND))
            await client.pause_job("team/paused", hold=False)
            await client.create_job(Job(name="team/live", **EACH_SECOND))
            state = await cluster.state(last)
            await until(lambda: state.jobs["team/live"].run_count >= 2)
            if not last:  # a backup of the release before
                monkeypatch.setattr(Upgrade, "_understood", lambda _: 7)
                state.schema = 7
            await client.backup(file)
        await stop(cluster)
        monkeypatch.undo()
        lost_ms = state.time_ms
        await until(lambda: time.time() * 1_000 > lost_ms + 1_500)
        shutil.rmtree(cluster.config.data_dir)
        tocsin("restore", file, *config, *flags)
        for shard in range(shards):
            await cluster.start_shard(shard)
        state = await cluster.state(last)
        restored_ms = state.restored.time_ms
        await until(lambda: state.jobs["team/live"].mark_time_ms > restored_ms + 3_000)
        async with cluster.client() as client:
            assert (await client.get_job("team/paused")).catchup_run_count == 2
            await client.resume_job("team/paused")
            for job in list(state.jobs):
                await client.pause_job(job, hold=False)

        for job in state.jobs:
            periods = [state.runs[name].origin.period for name in state.pending.get(job, ())]
            assert periods[-2].to_ms <= restored_ms < periods[-1].from_ms
            assert all(one.to_ms + 1_000 == other.from_ms for one, other in pairwise(periods))
        assert state.runs[min(state.pending.get("team/live", ()))].covers_to_ms <= lost_ms
        if not flags:
            monkeypatch.setenv("TOCSIN_CREDENTIALS", str(tmp_path / "admin.cred"))
            await check_plan(["cluster", "resume", "--dry-run", *config], list(state.runs.values()))


async def check_plan(command, runs):
    def shown(time_ms):
        return utc_text(time_ms).replace(".000", "")

    plan, _ = await asyncio.to_thread(tocsin, *command)
    listed = {each.pop("run"): each for job in plan["jobs"] for each in job["periods"]}
    text = (await asyncio.to_thread(CliRunner().invoke, cli, command)).stdout
    assert len(listed) == len(runs)
    for run in runs:
        first, last, count = shown(run.covers_from_ms), shown(run.covers_to_ms), run.covers_count
        assert listed[run.name] == {"fromTime": first, "toTime": last, "timeCount": count}
        if count > 1:
            assert f"{first} to {last}: 1 run covering {count} times".replace("T", " ") in text
    assert text.count("after the restore") == 2
