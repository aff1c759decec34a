"""Workers of this release and the previous one run each command in the shell that it was given."""

import json

import pytest

from tests.support.cluster import PATIENCE_S, running
from tests.support.released import python
from tocsin import AsyncClient

STEPS = "false | cat\necho reached"
OLD_DEPLOY = """
import json, sys
from tocsin import Client

with Client(sys.argv[1]) as client:
    client.apply_job("old", command=sys.argv[2])
    client.apply_job("raw", handler="shell", payload=json.dumps({"command": sys.argv[2]}).encode())
"""


@pytest.mark.parametrize("is_worker_old", [True, False])
async def test_a_stored_command_keeps_its_shell_and_a_new_one_stops(
    released, tmp_path, is_worker_old
):
    with running(tmp_path, 1) as cluster:
        scratch, config = cluster.scratch, str(cluster.scratch.config)
        scratch.environment["worker"] = released if is_worker_old else {}
        scratch.start("worker", ["-m", "tocsin", "-c", config, "worker", "shell"])
        async with AsyncClient(config, timeout=PATIENCE_S) as client:

            async def run(job):
                return await (await client.trigger(job)).wait(timeout=PATIENCE_S)

            await client.apply_job("new", command=STEPS, max_attempts=1)
            await client.apply_job("listed", command="true", parts_command="echo a; echo b")
            python(released, "-c", OLD_DEPLOY, config, STEPS)
            assert (await run("new")).attempts[0].error.kind == "exit-code-1"
            assert (await run("listed")).children.succeeded_count == 2

            for job in "old", "raw":
                await client.update_job(job, priority=7)
                assert (await run(job)).result_json["output"] == "reached\n"
            exported = tmp_path / "jobs.yaml"
            exported.write_text(python({}, "-m", "tocsin", "-c", config, "job", "export"))
            python({}, "-m", "tocsin", "-c", config, "job", "apply", "-f", exported)
            for job in "old", "raw":
                assert json.loads((await client.get_job(job)).payload)["shell"] == "/bin/sh"
