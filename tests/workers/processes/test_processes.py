"""What happens to a command's descendants when it exits or is stopped."""

import os
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import tocsin
from tests.support.commands import PATIENCE, exists, pid_in, run, until
from tocsin._platform.clock import boottime
from tocsin._platform.process import processes
from tocsin._supervisor import pool
from tocsin.context import Control

WITHOUT_LINUX = (
    "from tocsin._platform import process as p; p.ctypes.CDLL = lambda _: None; "
    "p._from_proc = p._from_ps; main()"
)
IDLE = "echo $$ > pid; for i in $(seq 600); do sleep 0.05; done"
NEEDS_PS = pytest.mark.skipif(not os.access("/bin/ps", os.X_OK), reason="needs ps")


@pytest.fixture(params=["linux", pytest.param("fallback", marks=NEEDS_PS)])
def platform(request, monkeypatch):
    if request.param == "fallback":
        monkeypatch.setattr(pool, "_BOOTSTRAP", pool._BOOTSTRAP.replace("main()", WITHOUT_LINUX))
    pool.close_all()
    yield
    pool.close_all()


class Leased(Control):
    limit = (float("inf"), 0.0)
    is_draining = False

    def lease_limit(self):
        return self.limit


@pytest.fixture
def start(tmp_path):
    """Starts a command and waits for its file `pid`."""
    control = Leased()

    def start(command, **payload):
        future = threads.submit(run, command, control=control, cwd=tmp_path, **payload)
        return control, future, until(lambda: pid_in(tmp_path / "pid"))

    with ThreadPoolExecutor() as threads:
        yield start
        control.stop(tocsin.LeaseLost("the test is over"))


def is_running(pid):
    return any(each.pid == pid for each in processes())


@pytest.mark.parametrize("line", ["nohup sh job >/dev/null 2>&1 &", "setsid sh job &"])
def test_background_work_survives_its_run_and_the_next_stop(tmp_path, start, line):
    (tmp_path / "job").write_text("echo $$ > own; read x < gate; seq 99999 && touch finished")
    os.mkfifo(tmp_path / "gate")
    result = run(line, cwd=tmp_path)
    control, future, _ = start(IDLE)
    control.stop(tocsin.LeaseLost("lost"))
    future.exception(PATIENCE)
    own = until(lambda: pid_in(tmp_path / "own"))
    assert exists(own)
    (tmp_path / "gate").write_text("\n")
    assert [each.split()[0] for each in result["left_running"]] == [str(own)]
    until((tmp_path / "finished").exists)
    until(lambda: not exists(own))


def test_output_that_follows_the_exit_is_kept(platform):
    assert run("(sleep 0.1; echo late) &")["output"] == "late\n"


def test_a_job_can_wait_for_background_work(tmp_path, platform):
    result = run("(sleep 0.5; touch a) >/dev/null 2>&1 &", cwd=tmp_path, background="wait")
    assert (tmp_path / "a").exists()
    assert "left_running" not in result


def test_stopping_awaited_background_work_is_not_a_success(start):
    line = f"(while kill -0 $$; do sleep 0.01; done; exec setsid sh -c '{IDLE}') &"
    control, future, pid = start(line, background="wait")
    control.stop(tocsin.TimedOut("late"))
    assert isinstance(future.exception(PATIENCE), tocsin.TimedOut)
    assert not exists(pid)


@pytest.mark.parametrize("value", ["", "0", "false"])
def test_a_drained_command_that_exits_with_0_has_not_succeeded(start, value):
    env = {"TOCSIN_FINISHES_ON_DRAIN": value}
    control, future, _ = start(f"trap 'exit 0' TERM; {IDLE}", env=env)
    control.stop(tocsin.Draining("leaving"))
    with pytest.raises(tocsin.Draining, match="TOCSIN_FINISHES_ON_DRAIN=true"):
        future.result(PATIENCE)


def test_a_script_that_continues_long_after_the_platforms_signal_has_not_succeeded(start):
    line = f"trap 'sleep 0.2; exit 0' TERM; {IDLE}"
    control, future, pid = start(line, kill_grace_s=0.01)
    control.is_draining = True
    for each in os.getsid(pid), pid:
        os.kill(each, signal.SIGTERM)
    assert isinstance(future.exception(PATIENCE), tocsin.Draining)


def test_a_command_that_had_exited_with_0_before_the_drain_succeeds(start):
    line = f"(while kill -0 $$; do sleep 0.01; done; exec sh -c '{IDLE}') &"
    control, future, pid = start(line, background="kill")
    control.is_draining = True
    os.kill(os.getsid(pid), signal.SIGTERM)
    control.stop(tocsin.Draining("leaving"))
    assert future.result(PATIENCE)["exit_code"] == 0


@pytest.mark.parametrize("line", ["kill -9 $$", "sh -c 'kill -9 $$'; exit"])
def test_a_sigkill_from_elsewhere_suggests_a_lack_of_memory(line):
    with pytest.raises(tocsin.AttemptFailed, match=r"^.*lack of memory"):
        run(line)


@pytest.mark.parametrize("wrapper", ["", "timeout 30", "setsid -w"])
def test_every_descendant_gets_the_grace_period(tmp_path, start, wrapper, platform):
    (tmp_path / "job").write_text(f"trap 'sleep 0.3; touch tidied; exit' TERM; {IDLE}")
    control, future, pid = start(f"{wrapper} sh job; true")
    control.stop(tocsin.TimedOut("late"))
    assert isinstance(future.exception(PATIENCE), tocsin.TimedOut)
    assert (tmp_path / "tidied").exists()
    assert not is_running(pid)


def test_a_daemon_that_ignores_sigterm_is_killed(tmp_path, start):
    (tmp_path / "job").write_text(f"trap '' TERM; {IDLE}")
    control, future, pid = start("(setsid env -i sh job &); sleep 30", kill_grace_s=0.2)
    control.stop(tocsin.Cancelled("enough"))
    assert isinstance(future.exception(PATIENCE), tocsin.Cancelled)
    assert not exists(pid)


@pytest.mark.parametrize(
    ("left", "lead", "warned"), [(60, 60, True), (0, 60, False), (1, 0, False)]
)
def test_sigterm_comes_only_within_a_confirmed_lease(tmp_path, start, left, lead, warned):
    control, future, _ = start(f"trap 'touch warned; exit 0' TERM; {IDLE}", kill_grace_s=60)
    control.limit = (boottime() + left, lead)
    assert isinstance(future.exception(PATIENCE), tocsin.LeaseLost)
    assert (tmp_path / "warned").exists() == warned


def test_the_lead_is_at_most_the_grace_period():
    control = Leased()
    control.limit = (boottime() + 60, 100)
    assert run("sleep 0.1", control=control)["exit_code"] == 0


def test_a_killed_monitor_fails_only_its_attempt(tmp_path, start):
    _, future, pid = start(f"echo $PPID > monitor; {IDLE}")
    os.kill(pid_in(tmp_path / "monitor"), signal.SIGKILL)
    assert future.exception(PATIENCE).kind == "supervisor-died"
    assert not is_running(pid)
    assert run("true")["exit_code"] == 0


def test_usage_is_counted_per_attempt_on_a_reused_monitor():
    program = "import time\nx = b'x' * 80_000_000\nwhile time.process_time() < 0.2: pass"
    heavy = run(f"echo $PPID; {sys.executable} -S", stdin=program)
    light = run("echo $PPID")
    assert heavy["output"] == light["output"]
    assert light["cpu_ms"] < 190 < heavy["cpu_ms"]
    assert light["peak_memory_bytes"] < 80_000_000 < heavy["peak_memory_bytes"]


def test_a_command_inherits_no_other_files():
    assert run("ls /proc/$$/fd; true")["output"].split() == ["0", "1", "2"]


def test_a_large_environment_arrives_despite_a_default_socket_timeout():
    pool.close_all()
    socket.setdefaulttimeout(0.001)
    try:
        env = {f"V{number}": "x" * 100_000 for number in range(8)}
        assert run("echo ${#V7} é", env=env)["output"] == "100000 é\n"
    finally:
        socket.setdefaulttimeout(None)
