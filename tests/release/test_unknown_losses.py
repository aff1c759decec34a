"""Destructive commands under a leader of release 0.5.0, which cannot count what they take."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_5
from tests.support.upgrades import make_leader
from tocsin import AsyncClient, Job
from tocsin.cli import cli


@pytest.mark.parametrize("release", [V0_5], ids=str)
async def test_commands_work_and_say_unknown(mixed, release):
    async def tocsin(line, stdin=None):
        arguments = [*line.split(), "-c", str(mixed.scratch.config), "--timeout", f"{PATIENCE_S}s"]
        result = await asyncio.to_thread(CliRunner().invoke, cli, arguments, input=stdin)
        assert result.exit_code == 0, result.output
        return result

    for node_id in mixed.scratch.node_ids:
        mixed.start_node(node_id, released=node_id == "n1")
    async with AsyncClient(str(mixed.scratch.config), timeout=PATIENCE_S) as client:
        await client.apply_jobs([Job(name=name, handler="h") for name in "ab"])
        await make_leader(mixed, client, "n1")
        for key in "wxyz":
            await client.trigger("a", key=key, delay="1d")
        for selection in "a --key w", "--filter key=x":
            result = await tocsin(f"run cancel {selection}")
            assert "1 run, including an unknown number of future timers" in result.stdout
        result = await tocsin("job delete a --cancel-running -o json")
        losses = json.loads(result.stdout)["losses"]["a"]
        assert (losses["timerCount"], losses["archivedRunCount"]) == (2, None)
        result = await tocsin("job apply -f - --prune --namespace default -y", "job: c\nhandler: h")
        assert "deleted, with an unknown number of archived runs" in result.stdout
        assert [job.name async for job in client.list_jobs()] == ["default/c"]
