"""A program written against release 0.1.0 that uses the client, a worker and the command line.

Usage: user_program.py CLUSTER_FILE. It needs only the client's dependencies.
"""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import tocsin


async def use_library(cluster_file):
    worker = tocsin.Worker(cluster_file)

    @worker.handler
    async def double(ctx, number):
        return 2 * number

    async with tocsin.AsyncClient(cluster_file, timeout=60) as client:
        await client.create_job(
            tocsin.Job(name="double", handler="double", payload=tocsin.Job.json(number=21))
        )
        stop = asyncio.Event()
        serving = asyncio.create_task(worker.serve(stop))
        run = await (await client.trigger("double")).wait(60, check=True)
        stop.set()
        await serving
        assert run.result == b"42", run
        (error,) = await asyncio.gather(client.get_job("missing"), return_exceptions=True)
        assert error.reason == "JOB_NOT_FOUND", error


def use_command_line(cluster_file):
    command = [sys.executable, "-m", "tocsin", "-c", cluster_file]

    def cli(*arguments, code=0):
        done = subprocess.run(
            [*command, *arguments], capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == code, done
        return done.stdout

    cli("job", "create", "hello", "--at", "2025-01-01T00:00:00Z", "--command", "echo hello")
    assert "hello" in cli("job", "list")
    with subprocess.Popen([*command, "worker", "shell"]) as worker:
        try:
            run = json.loads(cli("job", "trigger", "hello", "--wait", "-o", "json"))
        finally:
            worker.terminate()
    assert run["state"] == "RUN_STATE_SUCCEEDED", run
    assert worker.returncode == 0
    exported = Path(cluster_file).with_name("exported.yaml")
    exported.write_text(cli("job", "export"))
    cli("job", "diff", "-f", exported)
    cli("job", "pause", "missing", code=3)
    cli("job", "create", "--no-such-flag", code=2)


if __name__ == "__main__":
    asyncio.run(use_library(sys.argv[1]))
    use_command_line(sys.argv[1])
