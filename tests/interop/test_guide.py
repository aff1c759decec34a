"""Follows the pages for JavaScript and other languages, outside the checkout."""

import os
import shutil
import subprocess

import pytest

from tests.docs.pages import blocks
from tests.support.javascript import EXAMPLE, PACKAGES, ROOT, TOOLS, needs_node, pack, unpack
from tests.support.web_cluster import web_cluster
from tocsin._transport.cluster_file import endpoints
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


@pytest.mark.parametrize("kind", ["module", pytest.param("commonjs", marks=pytest.mark.repeats)])
async def test_the_first_typescript_job_prints_what_the_page_shows(tmp_path, kind):
    project = tmp_path / "my-app"
    pack(tmp_path / "dist")
    unpack(project)  # test_package.py installs it with npm.
    (project / "package.json").write_text(f'{{"type": "{kind}"}}')
    (project / "jobs.ts").write_text(texts("ts", "javascript")[0])
    script = "make() { :; }; npm() { :; }\n" + "".join(texts("sh", "javascript"))
    shown = "127.0.0.1:7102,127.0.0.1:7202,127.0.0.1:7302"
    assert shown in script
    async with web_cluster(tmp_path) as web:
        script = script.replace(shown, dict(endpoints(str(web.config.path)).api)["n1"])
        code, output, errors = await web.shell(PRELUDE + script)
    assert code == 0, errors.decode()
    assert output.decode().endswith(texts("text", "javascript")[0])
    assert "Hello, Ada" in output.decode()


async def test_the_commands_print_what_the_page_shows(tmp_path):
    for folder in "examples/javascript", "proto":
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=lambda *_: ["node_modules"])
    async with web_cluster(tmp_path) as web:
        node, (port,), script = web.config.node("n1"), free_ports(1), "".join(texts("sh"))
        for shown, actual in {
            "http://127.0.0.1:7104": node.web_url,
            "127.0.0.1:8080": f"127.0.0.1:{port}",
        }.items():
            assert shown in script
            script = script.replace(shown, actual)
        variables = {"PORT": str(port), "PACKAGES": str(PACKAGES), "TOOLS": str(TOOLS)}
        code, output, errors = await web.shell(PRELUDE + script, within=240, **variables)
    assert (code, output.decode()) == (0, "".join(texts("text"))), errors.decode()
    assert b"google/rpc/status.proto" in (tmp_path / "tocsin.binpb").read_bytes()
    assert (tmp_path / "types/tocsin/v1/JobService.ts").exists()
    assert "TriggerJobRequest" in (tmp_path / "tocsin.d.ts").read_text()


def test_the_dependencies_take_under_20_mb():
    assert sum(each.lstat().st_size for each in PACKAGES.rglob("*")) < 20e6


def test_the_page_shows_the_code_of_the_example():
    (text,) = texts("js")
    assert text in (EXAMPLE / "service.mjs").read_text()
    (text,) = texts("js", "javascript")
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
    done = subprocess.run(
        ["node", EXAMPLE / "worker.cjs", f"--endpoints=127.0.0.1:{free_ports(1)[0]}", option],
        env={"PATH": os.environ["PATH"], "NODE_PATH": str(PACKAGES)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2
    assert message in done.stderr
