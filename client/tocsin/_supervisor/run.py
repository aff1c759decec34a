"""The worker's side of a supervised command: reads output, and forwards stops and renewals."""

import contextlib
import os
import select
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta

from tocsin._platform.clock import boottime
from tocsin._supervisor import pool
from tocsin._supervisor.monitor import KILL_WAIT_S, SLEEP_MAX_S, TICK_S
from tocsin._supervisor.protocol import STOP_SIGNALS, Command, Report, receive, send
from tocsin._supervisor.tree import Tree
from tocsin.context import Control
from tocsin.errors import AttemptFailed, ControlFlow, Draining, LeaseLost
from tocsin.types import ProcessExit

READ_BYTES = 64 * 1024
FINAL_READS = 17  # empties the largest pipe; a background process may write for ever
DRAIN_WITHIN_S = 1.0  # a stop signal for all processes can reach the worker after the command
DRAIN_GRACE_S = 7.0  # at most, because a worker exits 8 s after it has stopped its attempts

Sink = Callable[[bytes], None]


@dataclass(frozen=True)
class Ended:
    """How a command ended.

    Attributes:
        interrupted: why the attempt did not succeed, whatever the exit code is.
        signalled_by: the first cause of a stop whose signal reached one of the command's processes
            while the command ran.
    """

    process: ProcessExit
    interrupted: ControlFlow | None
    signalled_by: ControlFlow | None

    @property
    def hint(self) -> str:
        """What to append to the exit status of a process that the worker did not stop."""
        is_killed = signal.SIGKILL in (self.process.signal, self.process.exit_code - 128)
        return " (the usual cause is a lack of memory)" if is_killed else ""


def supervise(
    command: Command,
    control: Control,
    sinks: Sequence[Sink],
    *,
    stdin: bytes | None = None,
    files: Sequence[int] = (),
    on_stop: Callable[[ControlFlow], None] = lambda cause: None,
) -> Ended:
    """Runs a command to its end, blocking the calling thread.

    Args:
        sinks: one for each output pipe.
        files: passed to the command, which finds their numbers at the end of its arguments.
        on_stop: called on any thread when a stop begins; must not block.

    Raises:
        ControlFlow: the attempt was stopped before the command started.
        AttemptFailed: kind `start-failed` or `supervisor-died`.
    """
    if (cause := control.stopped()) is not None:
        raise cause
    with contextlib.ExitStack() as stack:
        try:
            run = _Run(command, control, on_stop)
            stack.callback(run.close)
            run.start(sinks, stdin, files)
        except OSError as error:
            raise _start_failed(command, str(error)) from error
        stack.callback(control.on_stop(run.stop))
        return run.follow()


class _Run:
    """One use of a monitor."""

    def __init__(
        self, command: Command, control: Control, on_stop: Callable[[ControlFlow], None]
    ) -> None:
        self._command = command
        self._control = control
        self._on_stop = on_stop
        self._cause: ControlFlow | None = None
        self._lease = self._current_lease()
        self._pipes: dict[int, Sink] = {}
        self._events = select.poll()
        self._lock = threading.Lock()  # a late stop must not reach the monitor's next attempt
        self._closed = False
        self._reusable = False
        self._monitor = pool.acquire()

    def start(self, sinks: Sequence[Sink], stdin: bytes | None, extra: Sequence[int]) -> None:
        with contextlib.ExitStack() as stack:
            if stdin is None:
                files = [os.open(os.devnull, os.O_RDONLY)]
                stack.callback(os.close, files[0])
            else:
                try:
                    file = stack.enter_context(tempfile.TemporaryFile())
                except OSError:  # A read-only container still has shared memory.
                    file = stack.enter_context(tempfile.TemporaryFile(dir="/dev/shm"))
                file.write(stdin)
                file.seek(0)
                files = [self._owned(file.fileno())]
            for sink in sinks:
                read, write = os.pipe()
                stack.callback(os.close, write)
                self._pipes[read] = sink
                self._events.register(read, select.POLLIN)
                files += [read, self._owned(write)]
            start = ("start", tuple(self._command), *self._lease)
            send(self._monitor.socket, start, [*files, *extra])
        self._events.register(self._monitor.socket, select.POLLIN)

    def _owned(self, file: int) -> int:
        """Gives a file to the command's user, who otherwise could not open /dev/stdout."""
        if self._command.identity is not None:
            with contextlib.suppress(OSError):  # pipes have no owner on some systems
                os.fchown(file, *self._command.identity[:2])
        return file

    def follow(self) -> Ended:
        expired: ControlFlow | None = None
        while True:
            if not self._read_output(self._forward_lease()):
                continue
            message, _ = receive(self._monitor.socket)
            if message[0] == "expiring":
                expired = LeaseLost("the lease was not renewed in time")
                self._on_stop(expired)
            elif message[0] == "ended":
                return self._finish(Report(*message[1]), expired)
            elif message[0] == "failed":
                self._reusable = True
                raise _start_failed(self._command, message[1])
            else:
                self._kill_orphans()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    # A monitor that is still starting does not catch signals.
                    if -self._monitor.process.wait(KILL_WAIT_S) in STOP_SIGNALS:
                        self._stop_if_draining()
                raise AttemptFailed("the attempt's monitor process died", kind="supervisor-died")

    def _current_lease(self) -> tuple[float, float]:
        deadline, lead = self._control.lease_limit()
        return deadline, min(lead, self._command.grace)

    def _forward_lease(self) -> float:
        """Sends any renewal to the monitor. Returns the seconds until the next check."""
        deadline, lead = lease = self._current_lease()
        if lease != self._lease:
            self._lease = lease
            self._send("lease", *lease)
        return max(TICK_S, min((deadline - lead - boottime()) / 16, SLEEP_MAX_S))

    def _read_output(self, timeout: float) -> bool:
        """Reads a chunk from each ready pipe. Returns whether the monitor has a message."""
        has_message = False
        for file, _ in self._events.poll(timeout * 1000):
            if file not in self._pipes:
                has_message = True
            elif chunk := os.read(file, READ_BYTES):
                self._pipes[file](chunk)
            else:
                self._events.unregister(file)
                del self._pipes[file]
                os.close(file)
        return has_message

    def _finish(self, report: Report, expired: ControlFlow | None) -> Ended:
        for _ in range(FINAL_READS):
            if self._pipes:
                self._read_output(0)
        self._reusable = not report.left_running and not self._pipes
        process = ProcessExit(
            exit_code=max(report.returncode, -1),
            signal=max(-report.returncode, 0),
            cpu_duration=timedelta(seconds=report.cpu_s),
            peak_memory_bytes=report.peak_memory_bytes,
            left_running=report.left_running,
            killed=report.killed,
        )
        # Shells exit with 128 plus the signal. A program that catches it can exit with any code.
        number = process.signal or process.exit_code - 128
        is_handled = report.signalled and not 0 < number < signal.NSIG
        if expired is None and (number in STOP_SIGNALS or is_handled):
            self._stop_if_draining()
        cause = self._control.stopped() if report.stopped or report.signalled else None
        interrupted = expired or (cause if report.cut_short else None)
        is_only_asked = self._command.cooperative and not (report.killed or report.signalled)
        if cause is None or is_only_asked:
            return Ended(process, interrupted, None)
        return Ended(process, interrupted, self._cause or cause)

    def _stop_if_draining(self) -> None:
        """Makes the attempt a drained one if the stop signal was sent to the worker too."""
        control, end = self._control, boottime() + DRAIN_WITHIN_S
        while control.stopped() is None and not control.is_draining and boottime() < end:
            time.sleep(TICK_S)
        if control.is_draining:
            control.stop(Draining("the worker is shutting down, and the process got its signal"))

    def _kill_orphans(self) -> None:
        tree = Tree(self._monitor.process.pid)
        end = boottime() + KILL_WAIT_S
        while (found := tree.scan()) and boottime() < end:
            tree.signal(found, signal.SIGKILL)
            time.sleep(TICK_S)

    def stop(self, cause: ControlFlow) -> None:
        self._cause = self._cause or cause
        self._on_stop(cause)
        grace = 0.0 if isinstance(cause, LeaseLost) else self._command.grace
        self._send("stop", min(grace, DRAIN_GRACE_S) if isinstance(cause, Draining) else grace)

    def _send(self, *message: object) -> None:
        with self._lock:
            if not self._closed:
                send(self._monitor.socket, message)

    def close(self) -> None:
        with self._lock:
            self._closed = True
        for file in self._pipes:
            os.close(file)
        if self._reusable:
            pool.release(self._monitor)
        else:
            self._monitor.close()


def _start_failed(command: Command, reason: str) -> AttemptFailed:
    message = f"cannot start {command.argv[0]} in {command.cwd}: {reason}"
    return AttemptFailed(message, kind="start-failed")
