"""Starts a node's web process, and restarts it when it exits.

Pages are not served in the node's process, where a slow one would delay Raft heartbeats. The child
prints a first line: empty once it listens, or else the reason why it cannot. Each later line is its
alarm about log followers, empty when that ends. Its failure raises an alarm but never stops the
node.

The node writes the membership to the child's stdin, one line of JSON for each change. Once the node
is removed, the child hands over its run logs and exits.
"""

import asyncio
import contextlib
import logging
import sys
from asyncio.subprocess import PIPE
from collections.abc import Callable, Iterator

import msgspec

from tocsin_node.config import Config
from tocsin_node.runlogs.membership import Membership
from tocsin_node.runtime.tasks import RestartLoop, keep_running

RESTART_MIN_S = 1.0
RESTART_MAX_S = 60.0
STOP_S = 3.0
MEMBERSHIP_POLL_S = 0.5

log = logging.getLogger("tocsin_node.web_process")


class WebProcess:
    def __init__(
        self, config: Config, node_id: str, membership: Callable[[], Membership] = Membership
    ) -> None:
        self._membership = membership
        self._node = config.node(node_id)
        level = logging.getLevelName(log.getEffectiveLevel())
        self._arguments = str(config.path), node_id, str(config.data_dir), level
        self._problem = self._follower_alarm = ""
        self._restarts = RestartLoop(RESTART_MIN_S, RESTART_MAX_S)

    def alarms(self) -> Iterator[str]:
        if self._problem:
            yield self._problem

    def follower_alarms(self) -> Iterator[str]:
        if self._follower_alarm:
            yield self._follower_alarm

    async def supervise(self) -> None:
        """Runs until a removed node has handed over. Returns at once without a `web:` address."""
        if self._node.web_address:
            await self._restarts.run(self._run)

    async def _run(self) -> bool:
        """Runs the process once, and returns whether to restart it."""
        try:
            code, reason = await self._run_process()
        except OSError as error:
            code, reason = 1, str(error)
        if self._membership().removed:
            if code:
                log.warning("cannot hand over the run logs: %s", reason)
            return False
        self._problem = f"the web process of node {self._node.id} is down: {reason}"
        log.warning("%s; restarting it in %g s", self._problem, self._restarts.pause_s)
        return True

    async def _run_process(self) -> tuple[int, str]:
        """Returns its exit code, and why it ended."""
        command = sys.executable, "-P", "-m", "tocsin_node.web", *self._arguments
        child = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, start_new_session=True
        )
        stdin = child.stdin
        assert stdin is not None
        assert child.stdout is not None
        informing = keep_running(lambda: self._inform(stdin), "informing the web process")
        try:
            line = await child.stdout.readline()
            if line == b"\n":
                self._problem = ""
                self._restarts.reset()
                log.info("dashboard at %s, pid %d", self._node.web_url, child.pid)
                async for alarm in child.stdout:
                    self._follower_alarm = alarm.decode(errors="replace").strip()
            code = await child.wait()
            return code, line.decode(errors="replace").strip() or f"exit code {code}"
        finally:
            informing.cancel()
            self._follower_alarm = ""
            with contextlib.suppress(ProcessLookupError):
                child.terminate()
                try:
                    await asyncio.wait_for(child.wait(), STOP_S)
                except TimeoutError:
                    child.kill()
            stdin.close()

    async def _inform(self, stdin: asyncio.StreamWriter) -> None:
        sent = None
        while not stdin.is_closing():
            if (membership := self._membership()) != sent:
                stdin.write(msgspec.json.encode(membership) + b"\n")
                sent = membership
            await asyncio.sleep(MEMBERSHIP_POLL_S)
