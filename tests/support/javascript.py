"""Node.js programs, the packages that the Makefile installs for them, and the worker's package."""

import asyncio
import contextlib
import json
import shutil
import subprocess

import pytest

from tests.support.project import ROOT

PACKAGES = ROOT / ".tools" / "interop" / "node_modules"
TOOLS = ROOT / ".tools" / "typescript" / "node_modules"
EXAMPLE = ROOT / "examples" / "javascript"
WORKER_PACKAGE = ROOT / "client" / "javascript"
SOURCE = WORKER_PACKAGE / "src"
PATIENCE_S = 90

needs_node = pytest.mark.skipif(
    shutil.which("node") is None or not (PACKAGES.exists() and TOOLS.exists()),
    reason="needs Node.js, and npm that can install client/javascript/package.json; "
    "`make test-slow` says why it could not",
)


def pack(folder):
    """Builds the package with the step of `make dist`, and returns its file."""
    subprocess.run(["scripts/pack_javascript.sh", folder], cwd=ROOT, check=True)
    (file,) = folder.glob("tocsin-worker-*.tgz")
    return file


def unpack(project):
    """Installs the package without npm, beside links to the locked dependencies."""
    modules = project / "node_modules"
    (modules / ".bin").mkdir(parents=True)
    subprocess.run(["tar", "-xf", pack(project), "-C", modules], check=True)
    (modules / "package").rename(modules / "tocsin-worker")
    (modules / ".bin/tocsin-worker").symlink_to("../tocsin-worker/src/bin.js")
    (modules / "@grpc").symlink_to(PACKAGES / "@grpc")
    (modules / "tsx").symlink_to(TOOLS / "tsx")


@contextlib.asynccontextmanager
async def program(env, *arguments, cwd=None):
    """Yields a Node.js process and its lines of JSON."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        "node", *arguments, stdin=pipe, stdout=pipe, env=env, cwd=cwd
    )
    try:
        yield process, _lines(process)
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


def example_worker(addresses, env, *options, source=SOURCE):
    """Runs the package's command. Its default handlers are those of the example."""
    env = env | {"NODE_PATH": str(PACKAGES)}
    arguments = "--endpoints", ",".join(addresses), *options
    return program(env, source / "bin.js", *arguments, cwd=EXAMPLE)


async def next_event(lines, kind):
    return await anext(line[kind] async for line in lines if kind in line)


async def _lines(process):
    while line := await process.stdout.readline():
        yield json.loads(line)
