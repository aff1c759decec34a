"""Keeps one shard's process running, for the supervisor."""

import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Sequence

from tocsin_node.runtime.exit_codes import EXIT_FATAL, EXIT_NOT_STARTED
from tocsin_node.runtime.tasks import RestartLoop, keep_running
from tocsin_node.shards.process.link import Notice, Report, line, messages

RESTART_MIN_S = 0.5
RESTART_MAX_S = 30.0

log = logging.getLogger("tocsin_node.supervisor")


class Child:
    """Starts the process, and restarts it unless it was removed or met a fatal error.

    Args:
        once: flags that apply only until the process has been ready.

    Attributes:
        report: the latest one, also after the process has ended.
        problem: why the process is down, until it is ready again.
        has_failed: its latest start was refused, or it will not be restarted.
        is_settled: its first start has succeeded or failed.
    """

    def __init__(self, shard_id: int, arguments: Sequence[str], once: Sequence[str] = ()) -> None:
        self.shard_id = shard_id
        self.report = Report()
        self.problem = ""
        self.exit_code = 0
        self.has_failed = self.is_settled = False
        self._arguments, self._once = arguments, once
        self._process: Process | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._notice: Notice = {}
        self._restarts = restarts = RestartLoop(RESTART_MIN_S, RESTART_MAX_S)
        self._stopping = asyncio.Event()
        self.task = keep_running(
            lambda: restarts.run(self._run, self._pause), f"supervising shard {shard_id}"
        )

    def stop(self) -> None:
        """Asks the process to stop. `task` ends when it has."""
        if not self._stopping.is_set():
            self._stopping.set()
            self._terminate()

    def notify(self, notice: Notice) -> None:
        if notice != self._notice and self._writer is not None and not self._writer.is_closing():
            self._writer.write(line(notice))
            self._notice = notice

    def _terminate(self) -> None:
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process.pid, signal.SIGTERM)
                os.kill(self._process.pid, signal.SIGCONT)

    async def _run(self) -> bool:
        """Runs the process once, and returns whether to restart it."""
        if self._stopping.is_set():
            return False
        try:
            self.exit_code = code = await self._run_process()
        except OSError as error:
            self.exit_code = code = EXIT_NOT_STARTED
            self.report = Report(error=str(error))
        is_final = self.report.removed or code == EXIT_FATAL
        self.has_failed = is_final or (code > 0 and not self.report.ready)
        self.is_settled = True
        if self._stopping.is_set():
            return False
        if self.report.removed:
            log.info("shard %d has removed this node, which exits once all have", self.shard_id)
            return False
        how = f"signal {-code}" if code < 0 else f"exit code {code}"
        self.problem = self.report.error or how
        if is_final:
            self.problem += "; fix the cause, then restart the node"
            log.error("shard %d stays down: %s", self.shard_id, self.problem)
            return False
        pause_s = self._restarts.pause_s
        log.warning("shard %d ended with %s; restarting it in %g s", self.shard_id, how, pause_s)
        return True

    async def _pause(self, pause_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopping.wait(), pause_s)

    async def _run_process(self) -> int:
        self.report, self._notice = Report(), {}
        ours, theirs = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=ours)
        with contextlib.closing(writer):
            with theirs:
                link = map(str, (self.shard_id, os.getpid(), theirs.fileno()))
                self._process = await asyncio.create_subprocess_exec(
                    *(sys.executable, "-P", "-m", "tocsin_node", *self._arguments, *self._once),
                    *("--shard", *link),
                    stdin=DEVNULL,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,  # Ctrl-C goes to the supervisor alone
                )
            self._writer = writer
            if self._stopping.is_set():
                self._terminate()
            async for report in messages(reader, Report):
                self.report = report
                if report.ready:
                    self.problem, self.has_failed, self.is_settled, self._once = "", False, True, ()
            return await self._process.wait()
