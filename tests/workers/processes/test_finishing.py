"""With TOCSIN_FINISHES_ON_DRAIN, a command succeeds if, and only if, its work was finished."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import tocsin
from tests.support.commands import PATIENCE, run, until
from tocsin.context import Control

BILL = f"""#!{sys.executable} -IS
import signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
open("started", "w").close()
signal.sigwait([signal.SIGTERM])
time.sleep(0.02)
print("billed", flush=True)
sys.exit("--gives-up" in sys.argv)
"""
SLOW = "#!/bin/sh\n: > started; exec sleep 60\n"
FINISHING = [
    "./bill",
    "./bill > /dev/stderr",
    "cd . && ./bill",
    "./bill --day $(date +%F) --host `hostname`",
    "./bill --note 'a;b' \\\n  --verbose",
    "./bill; echo next",
    "./bill || echo failed",
    "if ! ./bill; then exit 1; fi",
    "(cd . && ./bill; true)",
    'out=$(./bill); echo "$out"',
    "./bill 2>&1 | tee log",
    "./bill | grep billed | tee log",
    "echo input | ./bill",
    "main() { ./bill; }\ntrap 'rm started' EXIT\nmain",
    "./bill <<EOF\ninput\nEOF",
    "#!/bin/bash\n# Bills.\ncd .\n./bill\n",
    "#!/bin/sh\n./bill | cat",
    "flock --no-fork lock ./bill",
    "trap 'echo billed; exit 0' TERM; out=$(./slow) || true",
]
CUT_SHORT = [
    "./slow; echo next",
    "./slow || true",
    "if ./slow; then echo next; fi",
    "if ! ./slow; then echo skipped; fi",
    "echo next $(./slow)",
    "trap 'rm started' EXIT; echo next `./slow`",
    "export NAMES=$(./slow || true); echo next",
    "cat <<EOF\nnext $(./slow)\nEOF",
    "./slow | cat; echo next",
    "./slow | awk 1; echo next",
    "(./slow; true); echo next",
    "./slow & wait; echo next",
    "./bill --gives-up || true; echo next",
    "#!/bin/bash\n./slow\necho next",
]
in_each_shell = pytest.mark.parametrize("shell", [{}, {"shell": "/bin/sh"}], ids=["default", "sh"])
pytestmark = pytest.mark.slow


def drained(command, folder, shell):
    for name, text in {"bill": BILL, "slow": SLOW}.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    control, env = Control(), {"TOCSIN_FINISHES_ON_DRAIN": "true"}
    with ThreadPoolExecutor() as threads:
        future = threads.submit(run, command, control=control, cwd=folder, env=env, **shell)
        try:
            until((folder / "started").exists)
        finally:
            control.stop(tocsin.Draining("leaving"))
        return future.result(PATIENCE)


@in_each_shell
@pytest.mark.parametrize("command", FINISHING)
def test_a_program_that_finishes_succeeds_however_it_is_started(tmp_path, command, shell):
    assert "billed\n" in drained(command, tmp_path, shell)["output"]


@in_each_shell
@pytest.mark.parametrize("command", CUT_SHORT)
def test_a_script_does_not_continue_after_a_step_that_was_cut_short(tmp_path, command, shell):
    with pytest.raises(tocsin.Draining) as stop:
        drained(command, tmp_path, shell)
    assert "next" not in str(stop.value)


@pytest.mark.parametrize("line", ["", "#!/bin/bash\n"], ids=["default", "file"])
@pytest.mark.parametrize("reader", ["tee -a log", " tee -a log | cat "])
def test_a_script_that_copies_its_output_to_a_file_can_finish(tmp_path, line, reader):
    start = f"{line}exec > >({reader}) 2>&1\necho start\nuntil [ -s log ]; do :; done\n"
    assert "billed\n" in drained(f"{start}./bill", tmp_path, {})["output"]
    assert (tmp_path / "log").read_text() == "start\nbilled\n"
    (tmp_path / "started").unlink()
    with pytest.raises(tocsin.Draining):
        drained(f"{start}./slow\n: > next", tmp_path, {})
    assert not (tmp_path / "next").exists()
