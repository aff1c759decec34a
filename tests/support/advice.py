"""Onboarded teams on a secured node, for tests that follow printed advice."""

import json
import re
import shlex
import subprocess
import sys

import pytest
from click.testing import CliRunner

from tests.support.cluster import running
from tocsin.cli import cli
from tocsin.cli._options import Settings


class Site:
    """A secured node, on which each test onboards a team of its own."""

    def __init__(self, scratch, team):
        self.scratch, self.team, self.processes = scratch, team, []
        self.admin = scratch.client_environment()["TOCSIN_CREDENTIALS"]
        self.tocsin(f"access onboard {team} --dir {scratch.folder} --timeout 50s", who="admin")

    def credential(self, who):
        return self.admin if who == "admin" else f"{self.scratch.folder}/{self.team}-{who}.cred"

    def tocsin(self, line, code=0, *, who="editor", stdin=None):
        words = shlex.split(line.removeprefix("tocsin "))
        settings = Settings(credentials=self.credential(who))
        done = CliRunner().invoke(cli, words, stdin, obj=settings)
        assert done.exit_code == code, done.output
        return done

    def json(self, line):
        return json.loads(self.tocsin(f"{line} -o json").stdout)

    def start(self, line):
        """Starts an advised worker with the team's worker credential."""
        env = self.scratch.client_environment() | {"TOCSIN_CREDENTIALS": self.credential("worker")}
        self.processes.append(subprocess.Popen([sys.executable, "-m", *shlex.split(line)], env=env))

    def findings(self, check):
        settings = Settings(credentials=self.credential("editor"))
        done = CliRunner().invoke(cli, ["doctor", "-o", "json"], obj=settings)
        return [each for each in json.loads(done.stdout)["findings"] if each["check"] == check]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("advice"), 1, secured=True) as cluster:
        yield cluster.scratch


@pytest.fixture
def onboard(node):
    sites = []

    def onboard(team):
        sites.append(Site(node, team))
        return sites[-1]

    yield onboard
    for process in (each for site in sites for each in site.processes):
        process.kill()
        process.wait()


def advised(text, command):
    return re.search(rf"tocsin {command}[^;\n]*", text)[0]
