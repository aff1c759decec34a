"""The socket between a node's supervisor and one shard's process.

Each side sends its whole state as a line of JSON whenever that changes.
"""

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator, Callable
from typing import TypeVar

import msgspec

from tocsin._platform.process import end_with_parent
from tocsin_node.runlogs.membership import Membership
from tocsin_node.runtime.alarms import Alarms
from tocsin_node.runtime.tasks import keep_running

REPORT_EVERY_S = 0.5
ERROR_CHARS_MAX = 1_000

_T = TypeVar("_T")

Notice = dict[str, list[str]]  # the supervisor's alarms, by kind


class Report(msgspec.Struct, frozen=True):
    """What a shard's process reports. `error` is why it is about to exit."""

    ready: bool = False
    removed: bool = False  # this node is no longer a member of the shard
    error: str = ""
    membership: Membership | None = None  # from home, for the web process


def line(message: Report | Notice) -> bytes:
    return msgspec.json.encode(message) + b"\n"


async def messages(reader: asyncio.StreamReader, kind: type[_T]) -> AsyncIterator[_T]:
    """Ends when the other process does."""
    with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            yield msgspec.json.decode(await reader.readuntil(), type=kind)


class SupervisorLink:
    """The end that a shard's process has. Creating it ties the process to its supervisor."""

    def __init__(self, supervisor_pid: int, fd: int) -> None:
        end_with_parent(supervisor_pid)
        os.set_inheritable(fd, False)
        self._socket = socket.socket(fileno=fd)
        self._report = Report()

    def report(self, **changes: object) -> None:
        report = msgspec.structs.replace(self._report, **changes)
        if report != self._report:
            with contextlib.suppress(OSError):  # The supervisor is gone, or frozen for very long.
                self._socket.send(line(report))
                self._report = report

    def report_error(self, error: BaseException, *, removed: bool = False) -> None:
        self.report(error=str(error)[:ERROR_CHARS_MAX], removed=removed)

    def start(
        self, alarms: Alarms, membership: Callable[[], Membership] | None, stop: asyncio.Event
    ) -> list[asyncio.Task[None]]:
        """Reports that the shard is ready. Sets `stop` if the supervisor ends."""
        self.report(ready=True, membership=membership() if membership else None)
        tasks = [keep_running(lambda: self._follow(alarms, stop), "following the supervisor")]
        if membership is not None:
            tasks.append(keep_running(lambda: self._share(membership), "reporting the members"))
        return tasks

    async def _share(self, membership: Callable[[], Membership]) -> None:
        while True:
            self.report(membership=membership())
            await asyncio.sleep(REPORT_EVERY_S)

    async def _follow(self, alarms: Alarms, stop: asyncio.Event) -> None:
        """Raises the supervisor's alarms in this process, until the supervisor ends."""
        reader, writer = await asyncio.open_connection(sock=self._socket.dup(), limit=1 << 20)
        with contextlib.closing(writer):
            async for notice in messages(reader, Notice):
                for kind, texts in notice.items():
                    alarms.add(kind, texts.copy)
        stop.set()
