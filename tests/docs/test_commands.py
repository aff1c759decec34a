"""The pages are followed from top to bottom: what can be typed is typed, at a real cluster.

Every command has to end with exit code 0, without anything being said about it here. What a page
takes for granted, and what it says that a command prints, stands in the story of that page.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tests.docs.pages import PAGES, ROOT, commands, pieces
from tests.docs.test_blocks import block
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin_node.verify.scratch import Scratch, free_ports

PATIENCE_S = 60.0

# What is not typed here, and who does it instead.
ELSEWHERE = {
    "tocsin up -c cluster.yaml": "tests/docs/test_first_screen.py",
    "tocsin verify": "tests/verify/test_drill.py",
    "tocsin verify --live ADDRESS": "tests/verify/test_live.py",
}
SECTIONS_ELSEWHERE = {
    "See it": "tests/cluster/test_demo.py",
    "Your first job": "tests/docs/test_first_screen.py",
}

# What goes on until it is stopped.
_LASTING = re.compile(r"tocsin (up|node|worker (shell|http|notify)|run watch)\b|python3 \w+\.py")
# What only a shell understands; all else is spared a process of its own.
_FOR_A_SHELL = re.compile(r"^(?!tocsin )|\$[A-Z]| [|<>] ")
# A command that is only named, perhaps without what it needs.
_NAMED = re.compile(r"tocsin [a-z ]+(-o \w+)?")


class Reader:
    """Follows a page in the folder of a cluster's file.

    Args:
        names: what words of the page stand for, such as NODE.
    """

    def __init__(self, cluster: Scratch, page: str, **names: str) -> None:
        self.cluster = cluster
        self.folder = cluster.folder
        self.names = names
        self._begun: dict[str, str] = {}  # the name in the cluster of each command that goes on
        self._left = deque(self._typed(page))

    def _typed(self, page: str) -> Iterator[tuple[str, bool]]:
        """Commands, and whether each stands in the text. Files that the page shows are written."""
        for piece in pieces(page):
            if piece.section in SECTIONS_ELSEWHERE:
                continue
            if piece.language == "":
                yield piece.text, True
            elif piece.language == "sh":
                yield from ((command, False) for command in commands(piece.text))
            elif piece.language == "console":
                yield from ((command, False) for command in re.findall(r"(?m)^\$ (.*)", piece.text))
            elif piece.file:
                (self.folder / piece.file).parent.mkdir(exist_ok=True)
                (self.folder / piece.file).write_text(piece.text)

    def up_to(self, start: str) -> None:
        """Types all that stands before the next command that starts so."""
        while not self._left[0][0].startswith(start):
            self._next()

    def type(self, start: str, *, code: int = 0) -> str:
        """Types all up to the next command that starts so, and returns what that one prints."""
        self.up_to(start)
        return self._next(code)

    def finish(self) -> None:
        """Types the rest, and stops what goes on."""
        while self._left:
            self._next()
        for command in list(self._begun):
            self.stop(command)

    def _next(self, code: int = 0) -> str:
        command, in_text = self._left.popleft()
        named = in_text and _NAMED.fullmatch(command)
        if command in ELSEWHERE or (named and _LASTING.match(command)):
            return ""
        for name, value in self.names.items():
            command = re.sub(rf"(?<!\w){name}(?!\w)", value, command)
        if _LASTING.match(command):
            self.begin(command)
            return ""
        if command.startswith("tocsin cluster status"):
            until_all_is_well(self.cluster)
        ended, printed = self.run(command)
        assert ended == code or (named and ended == 2), f"{command}: exit code {ended}\n{printed}"
        return printed

    def run(self, command: str) -> tuple[int, str]:
        """Types something, and returns its exit code and what it prints."""
        if not _FOR_A_SHELL.search(command):
            with contextlib.chdir(self.folder):
                return typed(shlex.split(command)[1:])
        path = [str(self.folder / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]]
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            cwd=self.folder,
            env={**os.environ, "PATH": os.pathsep.join(path)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        return done.returncode, done.stdout

    def begin(self, command: str) -> None:
        """Starts what goes on until it is stopped."""
        program, *words = shlex.split(command)
        name = self._begun[command] = f"program-{len(self.cluster.processes)}"
        with contextlib.chdir(self.folder):
            self.cluster.start(name, ["-m", "tocsin", *words] if program == "tocsin" else words)

    def process(self, command: str) -> subprocess.Popen[bytes]:
        """What goes on since the page had this command typed."""
        return self.cluster.processes[self._begun[command]]

    def said(self, command: str) -> str:
        """What a program that goes on has printed so far."""
        told = self.cluster.tail(self._begun[command], 1000)
        assert self.process(command).poll() in (None, 0), told
        return told

    def until(self, command: str, words: str) -> str:
        """Waits until a program that goes on has printed something, and returns all of it."""
        what = f"{command} says {words!r}"
        until(lambda: self.said(command) != "" and words in self.said(command), what)
        return self.said(command)

    def stop(self, command: str) -> None:
        """Ends a program, in good order, once it has said anything."""
        told = self.until(command, "")
        assert stopped(self.cluster, self._begun.pop(command)) in (0, -signal.SIGTERM), told

    def program(self, name: str, script: str) -> str:
        """Makes a program that the page takes for granted, and returns its path."""
        program = self.folder / "bin" / name
        program.parent.mkdir(exist_ok=True)
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o700)
        return str(program)


def typed(words: list[str]) -> tuple[int, str]:
    """A command of ours in this process, with more patience than a user has."""
    settings = Settings(timeout_s=PATIENCE_S)
    result = CliRunner().invoke(cli, words, obj=settings, prog_name="tocsin")
    return result.exit_code, result.output


def until(condition: Callable[[], bool], what: str) -> None:
    """Waits for something to come true."""
    end = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < end, f"not within {PATIENCE_S:g} s: {what}"
        time.sleep(0.05)


def stopped(cluster: Scratch, name: str) -> int:
    """Stops a process of the cluster, and returns its exit code."""
    cluster.signal(name, signal.SIGTERM)
    return cluster.processes[name].wait(PATIENCE_S)


@pytest.fixture(scope="module")
def scratch(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scratch]:
    scratch = Scratch(tmp_path_factory.mktemp("reader"), ("n1", "n2", "n3"), "")
    (scratch.folder / "examples").symlink_to(ROOT / "examples")
    try:
        yield scratch
    finally:
        scratch.stop()
        shutil.rmtree(scratch.folder)


@pytest.fixture
def cluster(scratch: Scratch, monkeypatch: pytest.MonkeyPatch) -> Scratch:
    """One for all pages; a node that a page has stopped is started again."""
    for name in [name for name in os.environ if name.startswith("TOCSIN_")]:
        monkeypatch.delenv(name)
    for node_id in scratch.node_ids:
        if node_id not in scratch.processes or node_id in scratch.dead():
            scratch.start_node(node_id)
    until_all_is_well(scratch)
    return scratch


def until_all_is_well(cluster: Scratch) -> None:
    status = ["-c", str(cluster.config), "cluster", "status"]
    until(lambda: typed(status)[0] == 0, "cluster status is content")


def test_readme(cluster: Scratch) -> None:
    page = Reader(cluster, "README.md")
    page.names["/etc/crontab"] = "examples/crontab.system"
    page.program("crontab", "cat examples/crontab.user2")
    page.up_to("crontab -l")
    assert page.run("tocsin crontab import examples/crontab.user")[1].endswith("no changes\n")
    drain(page, "WORKER")
    restore(page)
    page.finish()


def drain(page: Reader, worker: str) -> None:
    """Starts a worker, which the page says how to drain."""
    page.up_to(f"tocsin worker drain {worker}")
    page.begin(f"tocsin worker shell --id {worker}")
    page.until(f"tocsin worker shell --id {worker}", "connected to")
    assert worker in page.type("tocsin worker drain")


def restore(page: Reader) -> None:
    """Follows the page in a folder of which no node runs, since the cluster goes on."""
    page.up_to("tocsin restore FILE")
    folder, page.folder = page.folder, page.folder / "restored"
    page.folder.mkdir()
    shutil.copy(folder / "cluster.yaml", page.folder)
    shutil.move(folder / "FILE", page.folder)
    page.type("tocsin restore FILE")
    assert {each.name for each in page.folder.glob("data/n*")} == {"n1", "n2", "n3"}
    shutil.rmtree(page.folder)
    page.folder = folder


def test_workers(cluster: Scratch) -> None:
    page = Reader(cluster, "docs/workers.md")
    drain(page, "WORKER")
    drain(page, "host1-4711")
    page.finish()


def test_guarantees(cluster: Scratch) -> None:
    page = Reader(cluster, "docs/guarantees.md", NODE="n1")
    assert "agree" in page.type("tocsin cluster clock trust", code=4)
    page.finish()


def test_notifications(cluster: Scratch, monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = free_ports(1)
    monkeypatch.setenv("PORT", str(port))
    page = Reader(cluster, "docs/notifications.md")
    page.names["127.0.0.1:8080"] = f"127.0.0.1:{port}"
    page.names["/usr/local/bin/page"] = page.program(
        "page",
        f"cat > '{page.folder}/told.new' && mv '{page.folder}/told.new' '{page.folder}/told'",
    )
    page.begin("tocsin worker shell")
    page.type("tocsin job trigger broken", code=10)
    page.up_to("tocsin notification list")
    printed = page.until("python3 receiver.py", "recovered default/broken None").splitlines()
    assert printed[0] == "test None None"
    assert re.fullmatch(r"dead_letter default/broken \{'kind': 'exit-code-1', .*\}", printed[1])

    page.up_to("tocsin worker notify --allow-commands")
    page.stop("tocsin worker notify --secret ops=ops.secret --allow-network 127.0.0.0/8")
    (page.folder / "mended").unlink()
    assert page.run("tocsin job trigger broken --wait")[0] == 10
    page.up_to("tocsin run retry --filter")
    until((page.folder / "told").exists, "the command is told")
    page.finish()
    told = json.loads((page.folder / "told").read_text())
    assert shape(told) == shape(json.loads(block("notifications.md", '"version": 1')))


def shape(value: Any) -> Any:
    """What a JSON document has where, whatever its values are."""
    if isinstance(value, dict):
        return {name: shape(item) for name, item in value.items()}
    return type(value)


STORIES = {
    "README.md",
    *(f"docs/{name}.md" for name in ("workers", "guarantees", "notifications", "operating")),
}


@pytest.mark.parametrize("page", [page for page in PAGES if page not in STORIES])
def test_a_page_without_a_story(cluster: Scratch, page: str) -> None:
    Reader(cluster, page).finish()


def test_what_is_done_elsewhere_is_still_on_a_page() -> None:
    found = [piece for page in PAGES for piece in pieces(page)]
    typed = {
        command
        for piece in found
        for command in commands(piece.text)
        if piece.language in ("", "sh")
    }
    assert set(ELSEWHERE) <= typed
    assert set(SECTIONS_ELSEWHERE) <= {piece.section for piece in found}
    assert all((ROOT / test).exists() for test in (ELSEWHERE | SECTIONS_ELSEWHERE).values())


def test_operating(cluster: Scratch, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last, since it stops nodes."""
    an_hour_ago = f"{datetime.now(UTC) - timedelta(hours=1):%FT%TZ}"
    names = {"FOLDER": "certs", "JOB": "moved", "TIME": an_hour_ago}
    page = Reader(cluster, "docs/operating.md", **names)
    page.up_to("tocsin node --node n1")
    assert stopped(cluster, "n1") == 0
    page.up_to("tocsin cluster status")
    node = page.process("tocsin node --node n1 -c cluster.yaml")

    monkeypatch.setenv("TOCSIN_RAFT__PROFILE", "wan")
    assert "profile: wan" in page.type("tocsin config show")
    monkeypatch.delenv("TOCSIN_RAFT__PROFILE")
    page.up_to("tocsin job export --full")
    page.run("tocsin job create moved --every 1h --command true")
    assert "default/moved" in page.type("tocsin job apply -f jobs.yaml")
    page.names["PID"] = str(node.pid)
    page.up_to("tocsin node --node n1")
    assert node.wait(PATIENCE_S) == 0
    page.up_to("tocsin job apply -f jobs/")
    until_all_is_well(cluster)
    assert page.type("tocsin job apply -f jobs/").count(" created") == 2
    jobs = page.folder / "jobs" / "billing.yaml"
    jobs.write_text(jobs.read_text().replace("every: 6h", "every: 5h"))
    assert "every: 5h" in page.type("tocsin job diff -f jobs/", code=9)
    assert page.type("tocsin job export billing/ |") == "no changes\n"
    assert "cron * 12 * * *" in page.type("tocsin calendar preview holidays")
    assert "moved to" in page.type("tocsin job preview report")

    page.up_to("tocsin run output RUN")
    page.begin("tocsin worker shell")
    create = "tocsin job create wrong --max-attempts 1 --command 'echo gone wrong; false'"
    assert page.run(create)[0] == 0
    page.names["RUN"] = failed(page)
    assert "gone wrong" in page.type("tocsin run output RUN")
    restore(page)
    page.up_to("tocsin node --node n3 --rejoin")
    assert stopped(cluster, "n3") == 0
    shutil.rmtree(page.folder / "data" / "n3")

    page.names |= {r"\[NODE\]": "n1", "NODE": "n2"}
    nodes = json.loads(page.type("tocsin cluster status -o json"))["nodes"]
    assert [node["status"]["alertCount"] for node in nodes] == ["0"] * 3
    assert "0" not in [node["status"]["deadLetterCount"] for node in nodes]
    watch = "tocsin run watch --state failed"
    until(lambda: failed(page) != "" and page.said(watch) != "", watch)
    assert "default/wrong/" in page.said(watch)
    assert "agree" in page.type("tocsin cluster clock trust", code=4)
    page.finish()


def failed(page: Reader) -> str:
    """The name of a run that is a dead letter by now."""
    code, printed = page.run("tocsin job trigger wrong --wait -o name")
    assert code == 10, printed
    return printed.split()[-1]
