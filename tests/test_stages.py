"""The runner of `.ci/run` and `make chaos`, with fake stages, and the reports of pytest."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.slow
RUNNER = [sys.executable, "-m", "scripts.stages", "--folder", "logs", "--repeat", "again "]
PYTEST = f"{sys.executable} -m pytest -p tests.conftest -p xdist.plugin"
THREE = ["--stage", "a", "echo a >>ran", "--stage", "b", "echo b >>ran; test -e fixed || exit 3"]
THREE += ["--stage", "c", "echo c >>ran"]
LEAKING = """
import subprocess, threading, pytest

def start():
    threading.Thread(target=threading.Event().wait, name="forgotten", daemon=True).start()

@pytest.fixture(scope="session")
def shared():
    start()

def test_leak(shared):
    global child
    start()
    child = subprocess.Popen(["cat"], stdin=subprocess.PIPE)  # ends with this process
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.chdir(tmp_path)


def run(*arguments):
    done = subprocess.run(
        [*RUNNER, *arguments], capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False
    )
    return done.returncode, done.stdout + done.stderr


def table(output):
    return dict(re.findall(r"(?m)^(\w) {2,}(\S.*?) +\d+:\d\d +\d+:\d\d", output))


def ran():
    return Path("ran").read_text().replace("\n", "")


def test_stages_that_are_left_to_all_are_named_and_run_on_request():
    stages = [*THREE, "--only-in-all", "b"]
    code, output = run(*stages)
    assert (code, ran(), table(output)) == (0, "ac", {"a": "passed", "c": "passed"})
    assert re.search(r"left to `again --all`:\nb +echo b", output)
    code, output = run(*stages, "--all", "--continue")
    assert (code, ran(), "left to" in output) == (1, "acb", False)
    assert (run(*stages, "b")[0], ran()) == (1, "acbb")
    assert run(*THREE, "--only-in-all", "d")[0] == 2


def test_every_stage_runs_and_continuing_repeats_only_what_did_not_pass():
    code, output = run(*THREE)
    assert (code, table(output)) == (1, {"a": "passed", "b": "FAILED (3)", "c": "passed"})
    assert re.findall(r"again \w", output) == ["again b"]
    Path("fixed").touch()
    code, output = run(*THREE, "--continue")
    assert (code, ran(), output.count("earlier")) == (0, "abcb", 2)
    assert (run(*THREE)[0], ran()) == (0, "abcbabc")


def test_a_stage_runs_by_name():
    assert run(*THREE, "a", "d") == (2, "no stage 'd'; the stages are: a b c\n")
    code, output = run(*THREE, "c")
    assert (code, table(output), ran()) == (0, {"c": "passed"}, "c")


def test_a_background_stage_overlaps_until_a_stage_must_run_alone():
    late = "until test -e ran; do sleep 0.05; done; sleep 0.5; echo a | tee -a ran; kill -9 $$"
    code, output = run(
        *("--background", "a", late, "--stage", "b", "echo b >>ran", "--alone", "c", "echo c >>ran")
    )
    assert (code, ran(), table(output)["a"]) == (1, "bac", "FAILED (-9)")
    assert "output of a\na\n" in output


def test_output_can_be_followed_and_a_stopped_stage_never_counts_as_passed():
    assert run("--stage", "b", "true")[0] == 0
    waits = "trap 'touch tidied; exit 0' INT; echo step$((1 + 1)); while sleep 0.1; do :; done"
    command, output = [*RUNNER, "--stage", "a", waits, "--stage", "b", "true"], Path("output")
    with output.open("w") as file, subprocess.Popen(command, stdout=file) as runner:
        try:
            until(lambda: "step2" in output.read_text())
            assert Path("logs/a.log").read_text() == "step2\n"
        finally:
            runner.send_signal(signal.SIGTERM)
        assert runner.wait(PATIENCE_S) == 1
    assert table(output.read_text()) == {"a": "stopped", "b": "not run"}
    assert Path("tidied").exists()


def test_the_summary_has_the_times_of_files_and_a_command_that_repeats_a_failure():
    Path("test_busy.py").write_text(
        "import os, time, pytest\n"
        "def test_busy():\n"
        "    end = time.process_time() + 0.6\n"
        "    while time.process_time() < end: pass\n"
        "@pytest.mark.parametrize('text', ['a $b'])\n"
        "def test_seed(text): assert os.environ.get('TOCSIN_TEST_SEED') != '7'\n"
    )
    code, output = run("--stage", "a", f"TOCSIN_TEST_SEED=7 {PYTEST} -n 1")
    assert (code, output.count("1 failed, 1 passed in")) == (1, 1)
    assert re.search(r"0:0[1-9]  test_busy\.py \(a\)", output)
    assert not re.search(r"(?m)^a .* 0:00$", output)
    assert "= 1 failed in" in run("--stage", "a", output.splitlines()[-1])[1]


@pytest.mark.parametrize("options", ["-n 1", ""])
def test_a_file_that_leaves_a_thread_or_process_fails(options):
    Path("test_leaking.py").write_text(
        f"{LEAKING}\nfrom tests import leftovers\nleftovers.GRACE_S = 0.5"
    )
    Path("test_tidy.py").write_text("def test_tidy(): ...")
    found, output = run("--stage", "a", f"{PYTEST} {options}")
    assert found == 1
    left = re.findall(r"(?m)^test_(\w+)\.py: (thread|process) .*?(\w+)$", output)
    assert left == [("leaking", "thread", "forgotten"), ("leaking", "process", "cat")]
