"""A forked node behaves like one that was started afresh."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support import forking
from tests.support.cluster import PATIENCE_S, ProcessCluster
from tests.support.released import shifted_clock
from tests.support.waiting import until
from tocsin._platform.process import inherits_orphans
from tocsin_node.verify.scratch import Scratch

# Stands for the node, and reports what it has inherited.
PROBE = """
import atexit, gc, json, os, random, signal, sys
from tocsin_node import generator
if __name__ == "__main__":
    print(json.dumps({
        "arguments": sys.argv, "environment": dict(os.environ), "folder": os.getcwd(),
        "path": [os.path.abspath(each) for each in sys.path], "umask": os.umask(0),
        "parent": os.getppid(), "leads": os.getsid(0) == os.getpid(), "collects": gc.isenabled(),
        "files": sorted(os.listdir("/proc/self/fd")), "input": sys.stdin.read(),
        "signals": [str(signal.getsignal(each)) for each in signal.Signals],
    }), flush=True)
    print(os.getpid(), random.random(), generator.random(), file=sys.stderr)
    atexit.register(print, "last")
    sys.exit(7)
"""


@pytest.fixture
def scratch(tmp_path, monkeypatch):
    monkeypatch.setattr(forking, "parents", {})
    scratch = Scratch(tmp_path, ["n1"], "")
    yield scratch
    scratch.stop()
    for parent in forking.parents.values():
        parent.close()


@pytest.fixture
def probe(scratch, tmp_path):
    """Runs the probe, and returns whether it was forked, its report and its random numbers."""
    package = tmp_path / "source" / "tocsin_node"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("import random; generator = random.Random()")
    (package / "__main__.py").write_text(PROBE)

    def run(**variables):
        scratch.environment["n1"] = {"PYTHONPATH": str(package.parent)} | variables
        pid = scratch.start_node("n1", "--join")
        assert scratch.processes["n1"].wait(PATIENCE_S) == 7, scratch.tail("n1")
        report, numbers, last = scratch.tail("n1", 3).splitlines()
        assert (numbers.split()[0], last) == (str(pid), "last")
        is_forked = isinstance(scratch.processes["n1"], forking.Forked)
        return is_forked, json.loads(report), numbers.split()[1:]

    return run


def test_it_inherits_what_a_fresh_process_does(probe, tmp_path, monkeypatch):
    probe(TOCSIN_EARLIER="1")
    for change in (lambda: None, lambda: monkeypatch.chdir(tmp_path)):
        change()
        is_forked, forked, _ = probe(TOCSIN_HOLD_SCHEMA="12")
        with monkeypatch.context() as patch:
            patch.setattr(Scratch, "launch", subprocess.Popen)
            assert probe(TOCSIN_HOLD_SCHEMA="12")[:2] == (False, forked)
        assert is_forked
    assert not inherits_orphans()


def test_nodes_of_one_parent_draw_different_random_numbers(probe):
    assert len({*probe()[2], *probe()[2]}) == 4
    assert len(forking.parents) == 1


def test_a_wrapper_a_library_or_a_shifted_clock_gets_a_fresh_process(probe, scratch, tmp_path):
    assert not probe(LD_PRELOAD="")[0]
    assert not probe(PYTHONPATH=f"{tmp_path / 'source'}:{shifted_clock(tmp_path, 60)}")[0]
    scratch.through["n1"] = ["env"]
    assert not probe()[0]


@pytest.mark.fresh_nodes
def test_the_mark_asks_for_fresh_processes(probe):
    assert not probe()[0]


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGKILL, -9)])
def test_a_real_node_ends_with_the_usual_code(scratch, number, code):
    pid = scratch.start_node("n1")
    assert isinstance(scratch.processes["n1"], forking.Forked)
    until(lambda: f"pid {pid}" in scratch.tail("n1", 100), "it is ready", within_s=PATIENCE_S)
    assert ProcessCluster(scratch).tocsin("job", "list").returncode == 0
    scratch.signal("n1", number)
    assert scratch.processes["n1"].wait(PATIENCE_S) == code
    assert not Path(f"/proc/{pid}").exists()


def test_a_parent_ends_when_the_test_process_is_gone(scratch):
    parent = forking.Parent(dict(os.environ))
    parent._link.close()
    assert parent.process.wait(PATIENCE_S) == 0
