"""A service that a bundler has packed into one file, and that runs without node_modules."""

import asyncio
import json
import os
import subprocess

import grpc
import pytest

from tests.docs.pages import block
from tests.support.client import item, kit
from tests.support.javascript import PATIENCE_S, TOOLS, needs_node, next_event, program, unpack

__all__ = ["kit"]

pytestmark = needs_node

SERVICE = """
import { startWorker } from 'tocsin-worker';
startWorker({
  handlers: { token: (_, { lease }) => lease.fencing_token },
  onEvent: (event) => console.log(JSON.stringify(event)),
});
"""


def bundle(project, output):
    """Runs the guide's command for this output file."""
    unpack(project)
    (project / "service.ts").write_text(SERVICE)
    commands = block("guide/javascript.md", "esbuild service.ts").replace("\\\n", "").splitlines()
    (command,) = [each for each in commands if f"--outfile=dist/{output}" in each]
    env = {"PATH": f"{TOOLS / '.bin'}{os.pathsep}{os.environ['PATH']}"}
    script = f"{command.removeprefix('npx ')} --minify"
    subprocess.run(["sh", "-c", script], cwd=project, env=env, timeout=PATIENCE_S, check=True)
    return project / "dist" / output


@pytest.mark.parametrize("output", ["service.cjs", "service.mjs"])
async def test_a_bundled_service_runs_a_job(tmp_path, kit, output):
    built = await asyncio.to_thread(bundle, tmp_path / "project", output)
    deployed = built.rename(tmp_path / output)
    node = await kit.node()
    env = {"PATH": os.environ["PATH"], "TOCSIN_ENDPOINTS": node.address}
    async with asyncio.timeout(PATIENCE_S), program(env, deployed, cwd=tmp_path) as (_, lines):
        busy = await node.accept()
        busy.refuse(grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED", retry_after=0.01)
        stream = await node.accept()
        stream.welcome()
        token = 2**63 - 1
        stream.assign(item("default/job/1", token, "token"))
        assert await next_event(lines, "succeeded") == "default/job/1"
        assert json.loads((await stream.report("default/job/1", token)).result) == str(token)
