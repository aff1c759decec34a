"""The command line on a host that has the client but not the `node` extra."""

import asyncio
import json
import os
import ssl
import subprocess
import sys

import pytest

from tests.support.api import config, running
from tocsin._transport import credentials
from tocsin.cli._needs_node import _MODULES, INSTALL
from tocsin_node.security import provision

# None in sys.modules makes an import fail, as if the package were not installed.
BLOCKED = f"import sys; sys.modules.update(dict.fromkeys({set(_MODULES) - {'tocsin_node'}}))\n"

EVERY_HELP = """
import click
from tocsin.cli import cli
def show(command, ctx):
    print(command.get_help(ctx))
    for name in command.list_commands(ctx) if isinstance(command, click.Group) else ():
        child = command.get_command(ctx, name)
        show(child, click.Context(child, ctx, name))
show(cli, click.Context(cli, info_name="tocsin"))
"""


def tocsin(*arguments, code="from tocsin.cli import main; main()", **environment):
    command = [sys.executable, "-c", BLOCKED + code, *map(str, arguments)]
    return subprocess.run(
        command,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_every_command_has_help():
    done = tocsin(code=EVERY_HELP)
    assert done.returncode == 0, done.stderr
    for path in ("job validate", "cluster member add", "cluster init", "certs trust", "node"):
        assert f"Usage: tocsin {path} " in done.stdout


def test_help_lists_the_commands_of_the_node():
    done = tocsin("--help")
    assert done.returncode == 0, done.stderr
    assert "Run one node of a cluster file." in done.stdout


def test_completion_offers_them():
    done = tocsin(_TOCSIN_COMPLETE="bash_complete", COMP_WORDS="tocsin certs r", COMP_CWORD="2")
    assert done.stdout.split() == ["plain,renew", "plain,rotate"]


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        ("node", ["--node", "n1"]),
        ("cluster init", ["prod", "n1=a.example"]),
        ("cluster member add", ["n4", "d.example"]),
        ("job validate", ["-f", "-"]),
    ],
)
def test_a_command_that_needs_the_node_says_what_to_install(command, arguments):
    done = tocsin(*command.split(), *arguments)
    expected = f"error: tocsin {command} needs the server, which is not installed: {INSTALL}\n"
    assert (done.returncode, done.stderr) == (1, expected)


async def test_cluster_status_works(tmp_path):
    settings = config(tmp_path)
    async with running(settings) as cluster:
        await cluster.leader()
        address = settings.node("n1").api_address
        done = await asyncio.to_thread(tocsin, "cluster", "status", "-e", address, "-o", "json")
    status = json.loads(done.stdout)
    assert (status["leaderId"], status["nodesUp"]) == ("n1", 1), done.stderr


def test_certs_trust_works(tmp_path):
    for name in ("old", "new"):
        provision.init(tmp_path / name, ["n1=127.0.0.1"], source=None, days=1)
    file, bundle = tmp_path / "old" / provision.ADMIN_FILE, tmp_path / "new" / "ca.crt"
    done = tocsin("certs", "trust", "--force", bundle, file)
    assert done.returncode == 0, done.stderr
    trusted = ssl.PEM_cert_to_DER_cert(credentials.read(file).ca)
    assert trusted == ssl.PEM_cert_to_DER_cert(bundle.read_text())
