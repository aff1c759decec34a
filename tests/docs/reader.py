"""Runs a page's shell blocks in order against a real cluster, and checks their exit codes."""

import json
import re
import shlex
import signal
import subprocess
from collections import deque
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from tests.docs.pages import blocks, commands
from tests.support.waiting import until
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin_node.verify.scratch import Scratch

TIMEOUT_S = 60.0

_BACKGROUND = re.compile(r"^tocsin (node|worker (all|shell|http|notify))\b| &$")
_NEEDS_SHELL = re.compile(r"^(?!tocsin )|\$[A-Z]| [|<>] ")


class Reader:
    """Follows one page. The working directory must be the cluster's folder."""

    def __init__(self, cluster: Scratch, page: str) -> None:
        self.cluster = cluster
        self.names: dict[str, str] = {}  # values of placeholders such as PID
        self.background: dict[str, str] = {}  # process names, by command
        self._remaining = deque(commands(page))
        for block in blocks(page):
            if block.file:
                Path(block.file).parent.mkdir(exist_ok=True)
                Path(block.file).write_text(block.text)

    def up_to(self, prefix: str) -> None:
        """Runs the commands before the next one that starts with `prefix`."""
        while not self._remaining[0][0].startswith(prefix):
            self._next()

    def through(self, prefix: str) -> str:
        """Like `up_to`, but also runs that command and returns its output."""
        self.up_to(prefix)
        return self._next()

    def finish(self) -> None:
        """Runs the remaining commands, and checks that no background program failed."""
        while self._remaining:
            self._next()
        for name in self.background.values():
            assert self.cluster.processes[name].poll() in (None, 0), self.cluster.tail(name)
        wait_until_healthy()

    def _next(self) -> str:
        command, code = self._remaining.popleft()
        for name, value in self.names.items():
            command = re.sub(rf"(?<!\w){re.escape(name)}(?!\w)", value, command)
        if _BACKGROUND.search(command):
            self.start(command.removesuffix(" &"))
            return ""
        if command.startswith("tocsin cluster status"):
            wait_until_healthy()
        return run(command, code)

    def start(self, command: str) -> None:
        """Starts a Tocsin command or Python program. A node replaces the cluster's own."""
        program, *words = shlex.split(command)
        name = f"program-{len(self.cluster.processes)}"
        if words[0] == "node":
            name = words[words.index("--node") + 1]
            assert self.cluster.processes[name].wait(TIMEOUT_S) == 0
        self.background[command] = name
        self.cluster.start(name, ["-m", "tocsin", *words] if program == "tocsin" else words)

    def stop(self, name: str) -> None:
        self.cluster.signal(name, signal.SIGTERM)
        assert self.cluster.processes[name].wait(TIMEOUT_S) == 0, self.cluster.tail(name)


def _execute(command: str) -> tuple[int, str, str]:
    if not _NEEDS_SHELL.search(command):
        # Running in this process saves an interpreter start for each command.
        result = CliRunner().invoke(
            cli, shlex.split(command)[1:], obj=Settings(timeout_s=TIMEOUT_S), prog_name="tocsin"
        )
        return result.exit_code, result.stdout, result.stderr
    done = subprocess.run(
        ["bash", "-o", "pipefail", "-c", command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    return done.returncode, done.stdout, done.stderr


def run(command: str, code: int = 0) -> str:
    """Runs a command, checks its exit code and returns its standard output."""
    actual, output, errors = _execute(command)
    assert actual == code, f"{command}: exit code {actual}\n{output}{errors}"
    return output


def query(command: str) -> Any:
    return json.loads(run(f"{command} -o json"))


def wait_until_healthy() -> None:
    until(lambda: _execute("tocsin cluster status")[0] == 0, "a healthy cluster")
