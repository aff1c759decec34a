"""The README's first screen and the examples' failover, followed word for word on a clean copy.

The tree is copied, so that pip installs into an environment of its own, at the locked versions.
Only the ports of cluster.yaml are changed, since the machine may run another cluster.
"""

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.docs import pages
from tests.support import project, sample_cluster, waiting
from tocsin._transport.cluster_file import endpoints

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 240.0


class Shell:
    """A shell window: the lines of one block of the README, typed into it."""

    def __init__(self, folder: Path, name: str, lines: list[str]) -> None:
        self.output = folder / f"shell-{name}.log"
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                ["bash", "-e"],
                cwd=folder,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                env=clean_environment(),
                start_new_session=True,
            )
        assert self.process.stdin is not None
        self.process.stdin.write("\n".join([*lines, ""]).encode())
        self.process.stdin.close()

    def text(self) -> str:
        return self.output.read_text(errors="replace")

    def stop(self) -> None:
        """Ctrl-C: to the shell and what it started, as a terminal does."""
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGINT)
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


def clean_environment() -> dict[str, str]:
    """No trace of the environment that the tests run in."""
    kept = {"HOME", "LANG", "LC_ALL", "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "TMPDIR"}
    environment = {name: value for name, value in os.environ.items() if name in kept}
    own = str(ROOT / ".venv" / "bin")
    path = [part for part in os.environ["PATH"].split(os.pathsep) if part != own]
    lock = str(ROOT / "requirements.lock")
    return {**environment, "PATH": os.pathsep.join(path), "PIP_CONSTRAINT": lock}


def blocks(page: str, title: str) -> list[list[str]]:
    """The shell blocks under a heading of a page, as lines."""
    section = (ROOT / page).read_text().split(f"## {title}\n")[1].split("\n## ")[0]
    found = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    return [block.strip().splitlines() for block in found]


def until(what: str, condition: Callable[[], bool], *shells: Shell) -> None:
    def logs() -> str:
        return "\n".join(f"{shell.output.name}:\n{shell.text()}" for shell in shells)

    waiting.until(condition, what, within_s=PATIENCE_S, logs=logs)


@pytest.fixture
def tree(tmp_path: Path) -> Iterator[Path]:
    """A copy of the project's files, with free ports in its cluster.yaml."""
    for name in project.files():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, tmp_path / name)
    sample_cluster.copy_with_free_ports(tmp_path)
    yield tmp_path
    shutil.rmtree(tmp_path / ".venv", ignore_errors=True)


def shown_as(language: str, page: str = "README.md") -> list[str]:
    return [each.text for each in pages.blocks(page) if each.language == language]


def test_the_readmes_nightly_job_is_the_guides() -> None:
    """test_team_path.py runs the guide's."""
    guide = pages.block("guide/jobs.md", "# billing.py").splitlines()
    assert [line for line in shown_as("python")[1].splitlines() if line not in guide] == []


def test_each_make_command_installs_what_it_needs(tree: Path) -> None:
    """Only plans them, because CI runs the quick tests and the demo anyway."""
    _, lines = blocks("README.md", "Your first job")
    for line, last in zip(lines, ("tocsin demo", "-m pytest", "chaos_quick.sh"), strict=True):
        command = [*line.partition("#")[0].split(), "--dry-run"]
        plan = subprocess.check_output(command, cwd=tree, env=clean_environment(), text=True)
        assert re.search(f"(?s)-m venv .*pip install .*{last}", plan), plan
        assert ("-r requirements.lock" in plan) == ("demo" not in command), plan


def test_the_first_screen_works_word_for_word(tree: Path) -> None:
    run_the_first_job(tree)
    kill_the_leader(tree)


def run_the_first_job(tree: Path) -> None:
    (tree / "jobs.py").write_text(shown_as("python")[0])
    lines, _ = blocks("README.md", "Your first job")
    shell = Shell(tree, "dev", lines)
    try:
        until("Tocsin is installed", lambda: "Successfully installed" in shell.text(), shell)
        assert not (tree / ".venv/bin/pytest").exists(), "the developers' tools are not installed"
        for line in shown_as("text")[0].splitlines():
            pattern = re.sub(r"\d+", r"\\d+", re.escape(line.removesuffix("…")))
            until(line, lambda pattern=pattern: re.search(f"(?m)^{pattern}", shell.text()), shell)
        assert "warning:" not in shell.text()
    finally:
        shell.stop()


def kill_the_leader(tree: Path) -> None:
    start, work, kill = blocks("examples/README.md", "Kill the leader")
    shells = [Shell(tree, "1", [". .venv/bin/activate", *start])]  # as the first job left it
    try:
        until("a node has started", (tree / ".tocsin-local/admin.cred").exists, *shells)
        shells.append(worker := Shell(tree, "2", work))  # too early, while the nodes start
        until("a run prints", lambda: "hello, world" in worker.text(), *shells)
        until("a node leads", lambda: " leads " in shells[0].text(), *shells)
        until("the cluster is healthy", lambda: is_healthy(tree), *shells)
        assert_another_user_is_refused(tree)

        old = leader_pid(tree)
        shells.append(third := Shell(tree, "3", [line.replace("PID", old) for line in kill]))
        assert third.process.wait(PATIENCE_S) == 0, third.text()
        print(third.text())
        assert re.search(rf"(?i)leader .* {old} ", third.text())
        (shown,) = shown_as("text", "examples/README.md")
        for line in shown.splitlines():
            pattern = re.sub(r"\d", ".", " +".join(line.split()))
            assert re.search(f"(?m)^{pattern}", third.text()), line

        done = worker.text().count("hello, world")
        until("runs continue", lambda: worker.text().count("hello, world") > done, *shells)
        assert leader_pid(tree) != old
        runs = json_of(tree, "run list examples/hello")
        times = sorted(datetime.fromisoformat(run["nominalTime"]) for run in runs)
        gaps = {(later - earlier).total_seconds() for earlier, later in pairwise(times)}
        assert gaps == {5.0}, times
        until("each has run", lambda: all(run["name"] in worker.text() for run in runs), *shells)
    finally:
        for shell in reversed(shells):
            shell.stop()


def assert_another_user_is_refused(tree: Path) -> None:
    addresses = ",".join(endpoints(tree / "cluster.yaml").api.values())
    create = "job", "create", "visit", "--command", "true", "--timeout", "3s"
    done = sample_cluster.as_stranger(*create, "-e", addresses)
    assert (done.returncode != 0, "credential" in done.stderr) == (True, True), done.stderr
    assert [job["name"] for job in json_of(tree, "job list")] == ["examples/hello"]


def leader_pid(tree: Path) -> str:
    nodes = json_of(tree, "cluster status")["nodes"]
    return next(str(node["status"]["processId"]) for node in nodes if node["role"] == "LEADER")


def json_of(tree: Path, command: str) -> Any:
    shown = subprocess.run(
        ["bash", "-c", f". .venv/bin/activate && tocsin {command} -o json"],
        cwd=tree,
        env=clean_environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert shown.stdout, shown.stderr
    return json.loads(shown.stdout)


def is_healthy(tree: Path) -> bool:
    status = [tree / ".venv" / "bin" / "tocsin", "cluster", "status"]
    done = subprocess.run(
        status, cwd=tree, env=clean_environment(), capture_output=True, check=False
    )
    return done.returncode == 0
