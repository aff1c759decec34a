"""The npm package as a team uses it: installed from its file, in a project outside the checkout."""

import asyncio
import json
import shutil
import subprocess
from dataclasses import replace

import pytest

from tests.docs.pages import block
from tests.support.cluster import SETTINGS, ProcessCluster, Scratch
from tests.support.javascript import PATIENCE_S, TOOLS, WORKER_PACKAGE, needs_node, pack, program
from tests.support.web_cluster import with_web
from tocsin._transport import credentials
from tocsin_node.security.provision import secure_in_place

pytestmark = needs_node

JOBS = """
import { existsSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Handler } from 'tocsin-worker';

export const STEPS = ['started', 'killed', 'rotated'];

export const walk: Handler<{ name: string }> = async ({ name }, { signal, log }) => {
  for (const step of STEPS) {
    while (!existsSync(step)) await sleep(20, null, { signal });
    console.log(name, step);
  }
  console.error(name, 'warns');
  log('%s ends', name);
  return name;
};

// @ts-expect-error: a token is a string
((_, { lease }): number => lease.fencing_token) satisfies Handler;
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    package = pack(tmp_path_factory.mktemp("dist"))
    (folder / "package.json").write_text(json.dumps({"type": "module"}))
    # npm then chooses the locked versions.
    shutil.copy(WORKER_PACKAGE / "package-lock.json", folder)
    (folder / "jobs.ts").write_text(JOBS)
    (folder / "service.ts").write_text(block("guide/javascript.md", "// service.ts"))
    for command in (
        ["npm", "install", "--prefer-offline", "--no-audit", "--ignore-scripts", package],
        [TOOLS / ".bin/tsc", "--strict", "--skipLibCheck", "--module", "nodenext", "service.ts"],
    ):
        subprocess.run(command, cwd=folder, timeout=180, check=True)
    return folder


@pytest.fixture
def cluster(tmp_path):
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], SETTINGS)
    scratch.config.write_text(with_web(scratch.config.read_text()))
    scratch.credentials = secure_in_place(scratch.config)
    try:
        cluster = ProcessCluster(scratch)
        cluster.start()
        yield cluster
    finally:
        scratch.stop()


async def test_the_command_keeps_its_runs_through_a_failover_and_a_rotation(project, cluster):
    command = project / "node_modules/.bin/tocsin-worker"
    await walk_through_faults(cluster, command, "--queue=js", "--handlers", project / "jobs.js")


async def test_a_service_keeps_its_runs_through_a_failover_and_a_rotation(project, cluster):
    await walk_through_faults(cluster, project / "service.js")


async def walk_through_faults(cluster, *command):
    folder = cluster.scratch.folder
    file = folder / "worker.cred"
    env = {"PATH": cluster.scratch.client_environment()["PATH"], "TOCSIN_CREDENTIALS": str(file)}
    runs = {}

    async def issue_token():
        issued = await client.create_token("js", ["worker:js"])
        content = replace(credentials.read(cluster.scratch.credentials), token=issued.secret)
        credentials.write(file, content, replace=True)
        return issued.token.id

    async def log_of(run):
        return b"".join([bytes(chunk) async for chunk in client.read_log(run.name)]).decode()

    async def take_step(step):
        async def is_logged():
            if not all([(await client.get_run(run.name)).attempts for run in runs.values()]):
                return False
            return all([step in await log_of(run) for run in runs.values()])

        (folder / step).touch()
        await cluster.until(f"every log says {step}", is_logged)

    async with asyncio.timeout(2 * PATIENCE_S), cluster.client() as client:
        await cluster.leader(client)
        assert cluster.tocsin("access", "grant", "default", "--queue", "js").returncode == 0
        old_token = await issue_token()
        async with program(env, *command, cwd=folder) as (process, _):
            for name in "ann", "bob", "cy":
                job = {"handler": "walk", "queue": "js", "args": {"name": name}}
                await client.apply_job(name, max_attempts=1, **job)
                runs[name] = await client.trigger(name)
            await take_step("started")

            cluster.scratch.kill(await cluster.leader(client))
            await take_step("killed")

            await issue_token()
            await client.revoke_token(old_token)
            await take_step("rotated")

            process.terminate()
            assert await process.wait() == 0
        for name, run in runs.items():
            ended = await run.wait(check=True)
            assert (ended.result_json, len(ended.attempts)) == (name, 1)
            words = "started", "killed", "rotated", "warns", "ends"
            assert await log_of(run) == "".join(f"{name} {word}\n" for word in words)
