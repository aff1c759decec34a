"""The files of `make dist` work outside the checkout."""

import json
import shutil
import subprocess
import sys

import pytest

from tests.kubernetes.control_plane import PROGRAMS, ROOT

PROGRAM = """
import asyncio, sys, tocsin_node
from tocsin import Worker
from tocsin.testing import Cluster
from tocsin_node.web import app, openapi

async def main():
    worker = Worker()
    worker.add_handler("answer", lambda ctx: 42)
    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await cluster.client.apply_job(handler="answer")
        run = await cluster.client.trigger("answer")
        await cluster.advance(1)
        print((await cluster.client.get_run(run.name)).result_json)

assert tocsin_node.__file__.startswith(sys.prefix)
assert openapi.document()["components"]["schemas"]["Job"]["description"]
asyncio.run(main())
"""


def run(*command, cwd):
    return subprocess.check_output(command, cwd=cwd, text=True, timeout=500)


@pytest.fixture(scope="module")
def dist(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dist")
    run("make", "dist", "--old-file=.venv/.installed", f"DIST={folder}", cwd=ROOT)
    (package,) = folder.glob("tocsin-worker-*.tgz")  # tests/interop/test_package.py installs it.
    return {each.suffix: each for each in folder.iterdir() if each != package}


def test_the_wheel_runs_a_job_in_a_new_environment(dist, tmp_path):
    run(sys.executable, "-m", "venv", "--without-pip", ".", cwd=tmp_path)
    pip = sys.executable, "-m", "pip", "--python=bin/python", "install", "--no-compile"
    run(*pip, "-c", ROOT / "requirements.lock", f"{dist['.whl']}[node]", cwd=tmp_path)
    assert dist[".whl"].name.split("-")[1] in run("bin/tocsin", "--version", cwd=tmp_path)
    assert run("bin/python", "-Ic", PROGRAM, cwd=tmp_path) == "42\n"


def test_the_source_archive_builds_the_same_wheel(dist, tmp_path):
    run("tar", "-xf", dist[".gz"], "--strip-components=1", cwd=tmp_path)
    run(sys.executable, "-m", "hatchling", "build", "--target=wheel", cwd=tmp_path)
    assert (tmp_path / "dist" / dist[".whl"].name).read_bytes() == dist[".whl"].read_bytes()


@pytest.mark.parametrize("enabled", [True, False])
def test_a_parent_chart_switches_the_packaged_chart(dist, tmp_path, enabled):
    if not (PROGRAMS / "helm").exists():
        pytest.skip("helm is not installed; use make test-kubernetes")
    version = dist[".tgz"].stem.removeprefix("tocsin-")
    needed = {"name": "tocsin", "version": version, "condition": "tocsin.enabled"}
    parent = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [needed]}
    values = {"enabled": enabled, "image": "tocsin", "alertRules": {"enabled": True}}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    (tmp_path / "values.yaml").write_text(json.dumps({"tocsin": values}))
    (tmp_path / "charts").mkdir()
    shutil.copy(dist[".tgz"], tmp_path / "charts")
    rendered = run(PROGRAMS / "helm", "template", ".", cwd=tmp_path)
    assert ["kind: StatefulSet" in rendered, "alert: Tocsin" in rendered] == [enabled] * 2
