"""Forks the nodes of `Scratch` clusters from a parent that has already imported the code.

Imports take most of a node's start. A forked node is a child of the test process like any other, so
signals, exit codes and limits work as usual. Only its hash seed, and the `cmdline` and `environ` in
/proc, are those of the parent.
"""

import contextlib
import functools
import json
import os
import re
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tocsin._platform import process
from tocsin_node.verify.scratch import Scratch

TESTS = Path(__file__).parents[1]
PATIENCE_S = 120

# These files start fresh nodes, as does a test with the `fresh_nodes` mark.
FRESH_PATHS = (
    # Start-up, exit codes, and what /proc shows of a node.
    "cluster/test_access_cli.py",
    "cluster/test_founding.py",
    "cluster/test_refusals.py",
    "cluster/test_late_imports.py",
    "shards/test_supervisor.py",
    "test_startup.py",
    # The doctor compares the states of its shards, and its nodes restart themselves.
    "release/test_sharded_upgrade.py",
    # Drills compare the states of replicas, and the long tests measure memory.
    "chaos/",
    "system/test_shard_scenarios.py",
    "verify/test_drill.py",
)
# So do files that compare states, which must be equal under different hash seeds.
COMPARES_STATES = re.compile(r"\b(assert_same_state|final_states)\b")

# Variables that a node reads only after its imports. Each other environment has its own parent.
READ_LATER = ("TOCSIN_", "PYTEST_CURRENT_TEST")
RELEASE_VARIABLES = {"PYTHONPATH", "PYTHONDONTWRITEBYTECODE"}  # see `released.extract`

parents = {}
_lock = threading.Lock()


class Parent:
    def __init__(self, environment):
        self._link, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        code = f"import runpy; runpy.run_path({str(TESTS / 'support/fork_parent.py')!r})['main']()"
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-c", code, str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                env=environment,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        self._link.settimeout(PATIENCE_S)
        try:
            assert self._link.recv(16), "the parent of forked nodes failed; see stderr"
        except BaseException:
            self.close()
            raise

    def fork(self, arguments, variables, streams):
        """Returns the process id of a node, which by then leads its own session."""
        request = json.dumps([arguments, variables], default=os.fspath).encode()
        with _adopting():
            socket.send_fds(self._link, [request], streams)
            # In either order: the node's id, and 0 once the node has been adopted.
            return sum(int(self._link.recv(16)) for _ in range(2))

    def close(self):
        self._link.close()
        self.process.kill()
        self.process.wait()


class Forked(subprocess.Popen):
    """A `Popen` of an existing child process."""

    def __init__(self, command, pid):
        self._adopted = pid
        super().__init__(command)

    def _execute_child(self, *_):
        self.pid, self._child_created = self._adopted, True


def launch(command, *, stdin, stdout, stderr, env, start_new_session):
    """Replaces `Scratch.launch`. Anything but a plain node gets a fresh process."""
    later = {key: value for key, value in env.items() if key.startswith(READ_LATER)}
    shared = {key: value for key, value in env.items() if key not in later}
    if command[:3] != [sys.executable, "-m", "tocsin_node"] or not _is_plain(shared):
        streams = {"stdin": stdin, "stdout": stdout, "stderr": stderr}
        return subprocess.Popen(command, env=env, start_new_session=start_new_session, **streams)
    assert (stdin, start_new_session) == (subprocess.DEVNULL, True)
    key = frozenset(shared.items()), _inherited()
    with _lock, open(os.devnull, "rb") as empty:
        if key not in parents:
            parents[key] = Parent(shared)
        streams = [each.fileno() for each in (empty, stdout, stderr)]
        try:
            return Forked(command, parents[key].fork(command[3:], later, streams))
        except BaseException:  # A late answer must not reach the next request.
            parents.pop(key).close()
            raise


def _is_plain(environment):
    """False with a preloaded library, a shifted clock or any other variable of the test's own."""
    added = {key for key, value in environment.items() if os.environ.get(key) != value}
    folders = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    is_customized = any(Path(folder, "sitecustomize.py").exists() for folder in folders)
    return added <= RELEASE_VARIABLES and not is_customized


def _inherited():
    """What a child inherits from this process, apart from the environment."""
    status = Path("/proc/thread-self/status").read_text()
    masks = re.findall(r"(?m)^(?:Umask|SigBlk|SigIgn|Cpus_allowed):.*", status)
    return os.getcwd(), os.stat(".").st_ino, Path("/proc/self/limits").read_text(), *masks


@contextlib.contextmanager
def _adopting():
    """Adopts orphans only briefly, because tests expect those of a killed process to disappear."""
    before = process.inherits_orphans()
    assert process.adopt_orphans()
    try:
        yield
    finally:
        process._prctl(process._PR_SET_CHILD_SUBREAPER, int(before))


@functools.cache
def _is_fresh_file(path):
    if path.is_relative_to(TESTS) and path.relative_to(TESTS).as_posix().startswith(FRESH_PATHS):
        return True
    return bool(COMPARES_STATES.search(path.read_text(encoding="utf-8")))


class ForkedNodes:
    """The pytest plugin that chooses each test's launcher."""

    @pytest.hookimpl(tryfirst=True)  # before its fixtures
    def pytest_runtest_setup(self, item):
        is_fresh = item.get_closest_marker("fresh_nodes") or _is_fresh_file(item.path)
        Scratch.launch = subprocess.Popen if is_fresh else staticmethod(launch)

    def pytest_sessionfinish(self):
        while parents:
            parents.popitem()[1].close()
