"""The monitor process: starts, stops and reaps the processes of one attempt at a time.

It has one thread, leads its own session, and talks to the worker over a socket on standard input.
"""

import os
import select
import signal
import socket
import subprocess
from collections.abc import Sequence
from typing import Any

from tocsin._platform import process as platform
from tocsin._platform.clock import boottime
from tocsin._supervisor.protocol import STOP_SIGNALS, Command, Report, receive, send
from tocsin._supervisor.tree import Tree

OUTPUT_WAIT_S = 2.0  # for output pipes to close after the main process exits
KILL_WAIT_S = 2.0  # for processes that SIGKILL does not end, such as those under sudo
TICK_S = 0.05  # between checks of conditions that cause no event
SLEEP_MAX_S = 1.0  # poll() does not count the time that the host is suspended
NAMED_MAX = 20  # processes in a report
_NEVER = float("inf")


def main() -> None:
    worker = socket.socket(fileno=0)
    worker.setblocking(True)
    adopts = platform.adopt_orphans()
    wakeup = _catch_signals()
    pipes: list[int] = []
    while True:
        message, files = receive(worker)
        if message[0] == "closed":
            break
        if message[0] != "start":
            continue  # meant for an attempt that has ended
        _close(pipes)
        command = Command(*message[1])
        pipes = files[1 : 1 + 2 * command.outputs : 2]
        files = [file for file in files if file not in pipes]
        try:
            child = _start(command, files)
        except (OSError, ValueError) as error:
            send(worker, ("failed", str(error)))
            continue
        finally:
            _close(files)
        watch = _Watch(worker, wakeup, command, child, adopts=adopts, lease=message[2:])
        send(worker, ("ended", tuple(watch.run(pipes))))
    _outlive(pipes, wakeup)


def _catch_signals() -> int:
    """Returns a pipe that signals make readable. Unlike ignored signals, handlers reset on exec."""
    read, write = os.pipe()
    os.set_blocking(write, False)
    signal.set_wakeup_fd(write, warn_on_full_buffer=False)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    return read


def _start(command: Command, files: Sequence[int]) -> subprocess.Popen[bytes]:
    extra = files[1 + command.outputs :]
    options: dict[str, Any] = {"cwd": command.cwd}
    if command.identity is not None:
        options = dict(zip(("user", "group", "extra_groups"), command.identity, strict=True))
        # Popen's own `cwd` would enter the directory with root's permissions.
        options["preexec_fn"] = lambda: os.chdir(command.cwd)
    try:
        return subprocess.Popen(
            [*command.argv, *map(str, extra)],
            stdin=files[0],
            stdout=files[1],
            stderr=files[command.outputs],
            env=command.env,
            pass_fds=extra,
            process_group=0,
            **options,
        )
    except subprocess.SubprocessError:
        raise OSError("the directory is missing, or the user may not enter it") from None


class _Watch:
    """Follows one command from its start to its report."""

    def __init__(
        self,
        worker: socket.socket,
        wakeup: int,
        command: Command,
        child: subprocess.Popen[bytes],
        *,
        adopts: bool,
        lease: tuple[float, ...],
    ) -> None:
        self._worker = worker
        self._wakeup = wakeup
        self._command = command
        self._child = child
        self._adopts = adopts
        self._deadline, self._lead = lease
        self._kill_time = _NEVER  # set once a stop has begun
        self._is_signalled = False
        self._tree = Tree(os.getpid())
        self._events = _poller([worker.fileno(), wakeup])
        self._has_children = True
        self._cpu_s = 0.0
        self._peak_memory_bytes = 0

    def run(self, pipes: Sequence[int]) -> Report:
        background = self._command.background
        while self._is_working() and not self._must_stop():
            self._wait(self._deadline - self._lead)
        stopped = self._is_working()
        cut_short = stopped and self._child.returncode is not None
        if not stopped:
            self._await_output(pipes)
        elif self._kill_time == _NEVER:
            send(self._worker, ("expiring",))
        signalled = self._stop() if stopped or background == "kill" else []
        left = self._tree.scan() if self._any_left() else []
        not_killed = {self._child.pid, *(each.pid for each in left)}
        return Report(
            -int(signal.SIGKILL) if self._child.returncode is None else self._child.returncode,
            self._cpu_s,
            self._peak_memory_bytes,
            _names(left) or self._unlisted(),
            _names([each for each in signalled if each.pid not in not_killed]),
            cut_short,
            self._is_signalled,
            stopped,
        )

    def _is_working(self) -> bool:
        waits = self._command.background == "wait"
        return self._child.returncode is None or (waits and self._any_left())

    def _must_stop(self) -> bool:
        return self._kill_time < _NEVER or boottime() >= self._deadline - self._lead

    def _any_left(self) -> bool:
        return self._has_children or (not self._adopts and bool(self._tree.scan()))

    def _unlisted(self) -> tuple[str, ...]:
        """A scan can miss a process, which must not become part of the monitor's next attempt."""
        if self._has_children:
            self._reap()
        return ("unknown",) if self._has_children else ()

    def _await_output(self, pipes: Sequence[int]) -> None:
        end = boottime() + OUTPUT_WAIT_S
        while self._any_left() and not self._must_stop() and boottime() < end:
            closed = [flags for _, flags in _poller(pipes).poll(0) if flags & select.POLLHUP]
            if len(closed) == len(pipes):  # their last writer may be about to exit
                end = min(end, boottime() + TICK_S)
            self._wait(min(end, boottime() + TICK_S))

    def _stop(self) -> list[platform.Process]:
        """Ends every descendant, and returns those that were running."""
        if not self._any_left():
            return []
        # The shell goes first, or it could run its next command when a child dies.
        found = sorted(self._tree.scan(), key=lambda each: each.pid != self._child.pid)
        self._kill_time = min(self._kill_time, boottime() + self._command.grace)
        if boottime() < min(self._kill_time, self._deadline):
            spare = self._child.pid if self._command.cooperative else 0
            self._tree.signal(found, signal.SIGTERM, spare=spare)
            self._tree.signal(found, signal.SIGCONT)
        while self._any_left() and boottime() < (end := min(self._kill_time, self._deadline)):
            self._wait(min(end, boottime() + TICK_S))
        end = boottime() + KILL_WAIT_S
        while self._any_left() and boottime() < end:
            self._tree.signal(self._tree.scan(), signal.SIGKILL)
            self._wait(boottime() + TICK_S)
        return found

    def _wait(self, until: float) -> None:
        """Waits for an event, then handles all that are pending."""
        timeout_ms = 1000 * max(0.0, min(until - boottime(), SLEEP_MAX_S))
        while ready := dict(self._events.poll(timeout_ms)):
            if self._wakeup in ready:
                if set(os.read(self._wakeup, 4096)).intersection(STOP_SIGNALS):
                    self._is_signalled |= self._child.returncode != 0 or self._is_working()
                self._reap()
            if self._worker.fileno() not in ready:
                return
            self._take(receive(self._worker)[0])
            timeout_ms = 0

    def _take(self, message: tuple[Any, ...]) -> None:
        if message[0] == "lease":
            self._deadline, self._lead = message[1:]
        elif message[0] == "stop":
            self._kill_time = min(self._kill_time, boottime() + message[1])
        else:  # the worker is dead, so nobody would learn that the lease was lost
            self._events.unregister(self._worker)
            self._kill_time = 0.0

    def _reap(self) -> None:
        while True:
            try:
                pid, status, usage = os.wait4(-1, os.WNOHANG)
            except ChildProcessError:
                self._has_children = False
                return
            if not pid:
                return
            self._cpu_s += usage.ru_utime + usage.ru_stime
            memory_bytes = usage.ru_maxrss * platform.MAXRSS_UNIT_BYTES
            self._peak_memory_bytes = max(self._peak_memory_bytes, memory_bytes)
            if pid == self._child.pid and self._child.returncode is None:
                self._child.returncode = os.waitstatus_to_exitcode(status)


def _outlive(pipes: list[int], wakeup: int) -> None:
    """Reaps what was left running, and discards its output so that it gets no SIGPIPE."""
    os.dup2(1, 2)  # replaces the worker's stderr with /dev/null
    while True:
        try:
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        except ChildProcessError:
            if not pipes:
                return
        for file, _ in _poller([*pipes, wakeup]).poll():
            if not os.read(file, 65536):
                pipes.remove(file)


def _names(found: Sequence[platform.Process]) -> tuple[str, ...]:
    names = tuple(f"{each.pid} {each.name}" for each in found[:NAMED_MAX])
    return names if len(found) <= NAMED_MAX else (*names, f"and {len(found) - NAMED_MAX} more")


def _poller(files: Sequence[int]) -> select.poll:
    poller = select.poll()
    for file in files:
        poller.register(file, select.POLLIN)
    return poller


def _close(files: Sequence[int]) -> None:
    for file in files:
        os.close(file)
