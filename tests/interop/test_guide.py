"""Follows the pages for JavaScript and other languages, outside the checkout."""

import os
import shutil
import subprocess

import pytest

from tests.docs.pages import blocks
from tests.support.javascript import (
    EXAMPLE,
    PACKAGES,
    ROOT,
    SOURCE,
    TOOLS,
    needs_node,
    pack,
    unpack,
)
from tests.support.sample_cluster import copy_with_free_ports, environment, running_up
from tocsin_node.runtime.ports import free_ports

pytestmark = needs_node

# The Makefile has installed the locked packages, and a protoc.
PRELUDE = """
set -o pipefail
trap 'kill $(jobs -p); wait' EXIT
npx() { while [[ $1 = --* ]]; do shift; done; PATH="$PACKAGES/.bin:$TOOLS/.bin:$PATH" "$@"; }
protoc() { "$PACKAGES/../../grpcio-tools/bin/python" -m grpc_tools.protoc "$@"; }
"""


def texts(language, page="other-languages"):
    return [each.text for each in blocks(f"docs/guide/{page}.md") if each.language == language]


def follow(folder, script, **variables):
    """Runs a page's commands beside the sample cluster, and returns their output."""
    env = environment() | {"no_proxy": "*"} | variables
    command = ["timeout", "240", "bash", "-ec", PRELUDE + script]
    with running_up(folder):
        done = subprocess.run(
            command, cwd=folder, env=env, capture_output=True, text=True, check=False
        )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("kind", ["module", pytest.param("commonjs", marks=pytest.mark.repeats)])
def test_the_first_typescript_job_prints_what_the_page_shows(tmp_path, kind):
    project = tmp_path / "my-app"
    pack(tmp_path / "dist")
    unpack(project)  # test_package.py installs it with npm.
    (project / "package.json").write_text(f'{{"type": "{kind}"}}')
    (project / "jobs.ts").write_text(texts("ts", "javascript")[0])
    script = "make() { :; }; npm() { :; }\n" + "".join(texts("sh", "javascript"))
    copy_with_free_ports(tmp_path)
    output = follow(tmp_path, script)
    assert output.endswith(texts("text", "javascript")[0])
    assert "Hello, Ada" in output


def test_the_commands_print_what_the_page_shows(tmp_path):
    for folder in "examples/javascript", "proto":
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=lambda *_: ["node_modules"])
    web = copy_with_free_ports(tmp_path)["127.0.0.1:7104"]
    (port,), script = free_ports(1), "".join(texts("sh"))
    for shown, actual in {"127.0.0.1:7104": web, "127.0.0.1:8080": f"127.0.0.1:{port}"}.items():
        assert shown in script
        script = script.replace(shown, actual)
    variables = {"PORT": str(port), "PACKAGES": str(PACKAGES), "TOOLS": str(TOOLS)}
    assert follow(tmp_path, script, **variables) == "".join(texts("text"))
    assert b"google/rpc/status.proto" in (tmp_path / "tocsin.binpb").read_bytes()
    assert (tmp_path / "types/tocsin/v1/JobService.ts").exists()
    assert "TriggerJobRequest" in (tmp_path / "tocsin.d.ts").read_text()


def test_the_dependencies_take_under_20_mb():
    assert sum(each.lstat().st_size for each in PACKAGES.rglob("*")) < 20e6


def test_the_page_shows_the_code_of_the_example():
    (text,) = texts("js")
    assert text in (EXAMPLE / "service.mjs").read_text()
    (text,) = (each for each in texts("js", "javascript") if "upstream" not in each)
    assert text in (EXAMPLE / "handlers.mjs").read_text()


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--endpoints=", "give --endpoints"),
        ("--slots=many", "expected 1 to 10000"),
        ("--handlers=empty.js", "empty.js exports no named function"),
        ("--handlers=broken.mjs", "broken.mjs:1"),
        ("--handlers=empty.tsx", "run node with --import tsx"),
        ("--max-stuck=0", "expected 1 to 10000"),
        ("--drain-timeout=20", "expected 0s to 30d"),
        ("--drain-timeout=31d", "expected 0s to 30d"),
    ],
)
def test_the_worker_refuses_a_bad_option(tmp_path, option, message):
    (tmp_path / "empty.js").touch()
    (tmp_path / "empty.tsx").touch()
    (tmp_path / "broken.mjs").write_text("null.a")
    valid = f"--handlers={EXAMPLE / 'handlers.mjs'}", f"--endpoints=127.0.0.1:{free_ports(1)[0]}"
    done = subprocess.run(
        ["node", SOURCE / "bin.js", *valid, option],
        env={"PATH": os.environ["PATH"], "NODE_PATH": str(PACKAGES)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2
    assert message in done.stderr
