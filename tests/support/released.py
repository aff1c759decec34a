"""Runs the code of a release beside the current code, in real processes.

The released source comes from the git history and runs on the current environment's libraries.
"""

import contextlib
import fcntl
import functools
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.cluster import PATIENCE_S, SETTINGS, ProcessCluster
from tocsin import ApiError, AsyncClient
from tocsin_node.verify.scratch import Scratch

ROOT = Path(__file__).parents[2]
SMALL_LOG = SETTINGS.replace("raft: {", "raft: {snapshot_every: 1MiB, ")
# Tocsin reads `time_ns`. `time` stays real, because gRPC computes deadlines from it.
SHIFTED_CLOCK = """
import time
time.time_ns = lambda real=time.time_ns: real() + {0} * 10**9
"""


@dataclass(frozen=True)
class Release:
    version: str
    commit: str
    schema: int

    @property
    def data(self) -> Path:
        """The folder of its fixtures."""
        return ROOT / "tests" / "data" / f"release-{self.version}"

    def __str__(self) -> str:
        return self.version


V0_1 = Release("0.1.0", "c8614070f211b886fa8baa144a2fecbe940f0792", schema=4)
V0_2 = Release("0.2.0", "3cf7a697ca66ba20228cac682f99a921c9c429c8", schema=5)
V0_3 = Release("0.3.0", "b5d9ea6cd7cd3174d50663e67dff1e28f7b7791e", schema=6)
V0_4 = Release("0.4.0", "2506bc0bd91c1c3e4074b40b9b713b77c66a4ebb", schema=7)
V0_5 = Release("0.5.0", "1b3656bdec0978df6f0a04263e3ad7c56ee161b9", schema=8)
V0_6 = Release("0.6.0", "1fb1fc827b57fd64be14e10fa96784d4f8bfdd08", schema=9)
V0_7 = Release("0.7.0", "334f449ed5ffd827d9b977a4a072b199f7fbaaaa", schema=10)
V0_8 = Release("0.8.0", "a59e4249f7b2d1b07d6a639e72cf359606cfced5", schema=11)
V0_9 = Release("0.9.0", "9a92013fee5a7a71d51a6e026704b5d551d2c12e", schema=12)
V0_10 = Release("0.10.0", "5eb2a359da272cbe80d71024548052090f2b4164", schema=13)
RELEASES = (V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9, V0_10)
each_release = pytest.mark.parametrize("release", RELEASES, ids=str)

# The only release whose nodes, workers and clients work beside the current ones.
PREVIOUS = V0_10
BELOW_FLOOR = tuple(each for each in RELEASES if each.schema < PREVIOUS.schema)


def release_of(fixture: Path) -> Release:
    """The release that recorded a file of `tests/data`."""
    (release,) = (each for each in RELEASES if each.data == fixture.parent)
    return release


def newest_release_in_ci(releases=RELEASES, *, also=()):
    """Like `each_release`, but leaves the older releases, except `also`, to `make chaos`."""
    kept = releases[-1], *also
    cases = [r if r in kept else pytest.param(r, marks=pytest.mark.repeats) for r in releases]
    return pytest.mark.parametrize("release", cases, ids=str)


def extract(folder: Path, commit: str, folders=("client", "node")) -> dict[str, str]:
    """Unpacks a commit's source and returns the environment variables that make Python import it.

    Skips the test if the commit is unavailable, or fails it under CI=true.
    """
    try:
        archive = subprocess.run(
            ["git", "archive", commit, *folders], cwd=ROOT, capture_output=True, check=True
        )
    except FileNotFoundError, subprocess.CalledProcessError:
        stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        stop(f"needs git and commit {commit[:7]}: use a full clone (git fetch --unshallow)")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return {
        "PYTHONPATH": f"{folder / 'client'}{os.pathsep}{folder / 'node'}",
        "PYTHONDONTWRITEBYTECODE": "",  # compiling the source takes longer than starting a node
    }


def python(variables: dict[str, str], *arguments: str | Path) -> str:
    """Runs Python with extra environment variables, expects success and returns its output."""
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("TOCSIN_")}
    done = subprocess.run(
        [sys.executable, *arguments],
        env=inherited | variables,
        capture_output=True,
        text=True,
        timeout=3 * PATIENCE_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def shifted_clock(parent: Path, shift_s: int) -> Path:
    """Returns a folder that moves the clock of each process that has it in PYTHONPATH."""
    folder = parent / f"clock{shift_s:+}"
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(SHIFTED_CLOCK.format(shift_s))
    return folder


class MixedCluster(ProcessCluster):
    """A cluster in which each node runs either the released or the current code."""

    def __init__(self, scratch: Scratch, released: dict[str, str]) -> None:
        super().__init__(scratch)
        self._released = released
        self.variables: dict[str, str] = {}  # for nodes of either release

    def start_node(self, node_id: str, *flags: str, released: bool) -> None:
        """Starts a node on its data folder, stopping it first if it is running."""
        if (process := self.scratch.processes.get(node_id)) is not None:
            process.terminate()
            process.wait(PATIENCE_S)
        self.scratch.environment[node_id] = (self._released if released else {}) | self.variables
        self.scratch.start_node(node_id, *flags)


async def until_shards_use(
    cluster: ProcessCluster, client: AsyncClient, schema: int, shards: Iterable[int]
) -> None:
    """Waits until every node reports this schema in each of the shards."""

    async def reached() -> bool:
        found = set()
        with contextlib.suppress(ApiError):
            for shard, node_id in itertools.product(shards, cluster.scratch.node_ids):
                with client._pinned(shard):
                    found.add((await client.node_diagnostics(node_id)).schema)
            return found == {schema}
        return False

    await cluster.until(f"every shard uses schema {schema}", reached)


@pytest.fixture
def release() -> Release:
    """The release to test against. `each_release` overrides it."""
    return PREVIOUS


@pytest.fixture
def released(
    release: Release, tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> dict[str, str]:
    """Environment variables under which a Python process imports the released code."""
    base = tmp_path_factory.getbasetemp()
    return _extract_once(base.parent if hasattr(pytestconfig, "workerinput") else base, release)


@functools.cache
def _extract_once(parent: Path, release: Release) -> dict[str, str]:
    """All test processes share the folder, so that its source is compiled once."""
    folder = parent / f"release-{release}"
    folder.mkdir(exist_ok=True)
    variables = folder / "variables.json"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not variables.exists():
            variables.write_text(json.dumps(extract(folder, release.commit)))
    return json.loads(variables.read_text())


@pytest.fixture
def mixed(tmp_path: Path, released: dict[str, str]) -> Iterator[MixedCluster]:
    """Nodes n1, n2 and n3, not yet started, that take a snapshot after each MiB of log.

    They keep enough runs for the audit of a `Load`.
    """
    settings = SMALL_LOG.replace("runs_per_job: 1000", "runs_per_job: 10000")
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], settings)
    try:
        yield MixedCluster(scratch, released)
    finally:
        scratch.stop()
