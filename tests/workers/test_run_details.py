"""Output, resource use and tracebacks, from a job file to the CLI, on a real node."""

import asyncio
import json
from datetime import timedelta

import pytest
import yaml

from tests.support.cluster import running
from tests.worker import process_handlers
from tocsin import Job, RetryPolicy, RunState
from tocsin.workers.shell import create_shell_worker
from tocsin.workers.shell_payload import ShellPayload

NOISY = 'echo ROOT CAUSE >&2; seq -f "line %g of cleanup" {}; '


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("cluster"), 1) as started:
        yield started


@pytest.fixture
async def client(cluster, kit):
    async with cluster.client() as client:
        await cluster.leader(client)
        worker = create_shell_worker(str(cluster.scratch.config))
        worker.add_handler("fails", process_handlers.fails)
        worker.add_handler("work", process_handlers.work, executor="process")
        kit.serve(worker)
        yield client


async def trigger(client, name, handler, payload, attempts=1, **fields):
    retry = RetryPolicy(max_attempts=attempts)
    job = Job(name=name, handler=handler, payload=payload, retry_policy=retry, **fields)
    await client.apply_job(job)
    return await client.trigger(name)


async def cli(cluster, *arguments):
    done = await asyncio.to_thread(cluster.tocsin, *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def test_a_failed_run_keeps_its_early_output(cluster, client):
    payload = ShellPayload(NOISY.format(400) + "exit 3").to_json_bytes()
    run = await (await trigger(client, "early", "shell", payload)).wait(timeout=60)
    lines = (await cli(cluster, "run", "output", run.name)).splitlines()
    assert (lines[0], len(lines)) == ("ROOT CAUSE", 401)
    assert "bytes left out" in run.attempts[-1].error.message
    shown = json.loads(await cli(cluster, "run", "get", run.name, "-o", "json"))
    assert shown["attempts"][-1]["details"]["process"]["exitCode"] == 3


@pytest.mark.parametrize("end", [RunState.CANCELLED, RunState.FAILED])
async def test_a_cancelled_or_timed_out_run_keeps_both_ends(client, kit, tmp_path, end):
    command = NOISY.format(4000) + "touch ready; sleep 99"
    payload = ShellPayload(command, cwd=str(tmp_path)).to_json_bytes()
    timeout = timedelta(seconds=2 if end is RunState.FAILED else 60)
    started = await trigger(client, end.lower(), "shell", payload, attempt_timeout=timeout)
    await kit.until((tmp_path / "ready").exists)
    if end is RunState.CANCELLED:
        await client.cancel_runs([started.name])
    run = await started.wait(timeout=60)
    details = run.attempts[-1].details
    assert (run.state, details.process.signal) == (end, 15)
    assert details.output.startswith("ROOT CAUSE")
    assert details.output.endswith("line 4000 of cleanup\n")
    assert f"[... {details.output_truncated_bytes} bytes left out ...]" in details.output
    assert len(details.output) > 16 * 1024


async def test_a_failed_run_shows_its_traceback(cluster, client):
    run = await (await trigger(client, "fails", "fails", Job.json(how=""))).wait(timeout=60)
    assert 'raise ValueError("the value")' in await cli(cluster, "run", "get", run.name)


async def test_a_successful_process_handler_records_its_usage(client):
    started = await trigger(client, "work", "work", Job.json(a=1, folder=""), attempts=2)
    process = (await started.wait(timeout=60, check=True)).attempts[-1].details.process
    assert process.exit_code == 0
    assert process.cpu_duration > timedelta(0)
    assert process.peak_memory_bytes > 1_000_000


async def test_shell_keys_survive_apply_and_export(cluster, client, tmp_path):
    keys = {"user": "www-data", "secret_env": {"A": "db"}, "background": "wait", "kill_grace": "0s"}
    (tmp_path / "job.yaml").write_text(yaml.safe_dump({"job": "keys", "command": "true", **keys}))
    await cli(cluster, "job", "apply", "-f", str(tmp_path / "job.yaml"))
    exported = yaml.safe_load(await cli(cluster, "job", "export", "keys"))
    assert {key: exported[key] for key in keys} == keys
