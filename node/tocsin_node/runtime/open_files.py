"""The limit on open files. Each worker takes one, and Raft and the disk must never run out."""

import asyncio
import contextlib
import logging
import os
import resource
from collections.abc import Callable

RESERVED = 256  # for Raft's links, the journal, snapshots, metrics and calls to other nodes
SINKS_MAX = 256  # enough for an IPv4 and an IPv6 listener
# What to ask for if the hard limit is infinite: Linux's default ceiling, and that of older macOS.
CEILINGS = (1_048_576, 10_240)
COUNT_EVERY_S = 10.0
ALARM_SHARE = 0.9  # of `connections_max`
SPARE_SHARE = 0.6  # only below this are there files to spare for standbys
FEW_CONNECTIONS = 500  # a lower limit is logged at the start

log = logging.getLogger(__name__)


def raise_limit() -> None:
    """Raises this process's soft limit as far as it may."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, *CEILINGS):
        with contextlib.suppress(ValueError, OSError):
            if 0 <= soft <= wanted:
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
                return


def connections_max() -> int:
    """How many connections the API port may accept."""
    limit = _limit()
    return limit - min(RESERVED, limit // 2) - sinks_max()


def sinks_max() -> int:
    """How many sockets `handshakes` may open to turn connections away."""
    return min(SINKS_MAX, _limit() // 8)


def _limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft if 0 <= soft < CEILINGS[0] else CEILINGS[0]


class OpenFiles:
    """Raises an alarm shortly before the API port refuses connections.

    Args:
        on_count: receives the number of files to spare, which is negative if too many are open.
    """

    def __init__(self, node_id: str, on_count: Callable[[int], None] = lambda _: None) -> None:
        self._on_count = on_count
        self._node_id, self._most, self._count = node_id, connections_max(), 0

    async def watch(self) -> None:
        """Also logs a shortage, because callers may be unable to connect and read the alarm."""
        was_short = False
        while True:
            with contextlib.suppress(OSError):
                self._count = len(await asyncio.to_thread(os.listdir, "/dev/fd"))
            self._on_count(int(SPARE_SHARE * self._most) - self._count)
            is_short = self._most < FEW_CONNECTIONS or bool(self.alarms())
            if is_short and not was_short:
                log.warning("%s", self._shortage())
            was_short = is_short
            await asyncio.sleep(COUNT_EVERY_S)

    def alarms(self) -> list[str]:
        return [self._shortage()] if self._count >= ALARM_SHARE * self._most else []

    def _shortage(self) -> str:
        return (
            f"node {self._node_id} is short of open files, and accepts at most {self._most:,} "
            "connections; raise its hard limit (LimitNOFILE or ulimit -Hn) and restart it"
        )
