"""A node that also notes how long its event loop was away: as `python -m tocsin_node`, and a probe.

The probe is a timer of the node's own loop, so no other process has to be woken or answered for it
to see a gap. Whatever keeps the loop from running a callback that is due counts: work on the loop,
another thread that holds the interpreter, other processes on the CPU.
"""

import array
import asyncio
import gc
import os
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tocsin_node.__main__ import main
from tocsin_node.replica import Replica

FILE = "BENCH_GAPS"  # environment: where the gaps go
EVERY_S = 0.001
FLUSH_S = 0.5
_FIELDS = 6


@dataclass(frozen=True)
class Gap:
    """From one turn of the probe, asked for after `EVERY_S`, to the next.

    Attributes:
        end_s: CLOCK_MONOTONIC, the same in all processes.
        wall_s: how long it was.
        loop_cpu_s, node_cpu_s: CPU used meanwhile by the loop's thread, and by the whole process.
        garbage_cpu_s: CPU that collections of garbage used meanwhile, in whatever thread.
        entry_cpu_s: the most CPU that one log entry took meanwhile, with the leader's listeners.
    """

    end_s: float
    wall_s: float
    loop_cpu_s: float
    node_cpu_s: float
    garbage_cpu_s: float
    entry_cpu_s: float


def gaps(path: Path, since_s: float) -> Iterator[Gap]:
    """What a node has noted since an instant."""
    noted = array.array("d")
    data = path.read_bytes()
    noted.frombytes(data[: len(data) // (8 * _FIELDS) * (8 * _FIELDS)])
    for at in range(0, len(noted), _FIELDS):
        if noted[at] > since_s:
            yield Gap(*noted[at : at + _FIELDS])


class _Probe:
    def __init__(self, loop: asyncio.AbstractEventLoop, path: str) -> None:
        self._loop = loop
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._noted = array.array("d")
        self._garbage_cpu_s = self._collecting_since_s = 0.0
        gc.callbacks.append(self._on_collection)
        self._entry_cpu_s = 0.0
        self._time_entries()
        self._before = self._now()
        self._flushed_s = self._before[0]
        loop.call_later(EVERY_S, self._turn)

    def _on_collection(self, phase: str, _: dict[str, int]) -> None:
        if phase == "start":
            self._collecting_since_s = time.thread_time()
        else:
            self._garbage_cpu_s += time.thread_time() - self._collecting_since_s

    def _time_entries(self) -> None:
        apply = Replica.apply

        def timed(replica: Replica, index: int, stamp_ms: int, payloads: Sequence[bytes]) -> Any:
            began_s = time.thread_time()
            results = apply(replica, index, stamp_ms, payloads)
            self._entry_cpu_s = max(self._entry_cpu_s, time.thread_time() - began_s)
            return results

        Replica.apply = timed  # type: ignore[method-assign, assignment]

    def _now(self) -> tuple[float, float, float, float]:
        return time.monotonic(), time.thread_time(), time.process_time(), self._garbage_cpu_s

    def _turn(self) -> None:
        now = self._now()
        wall = now[0]
        self._noted.append(wall)
        self._noted.extend(one - other for one, other in zip(now, self._before, strict=True))
        self._noted.append(self._entry_cpu_s)
        self._entry_cpu_s = 0.0
        if wall - self._flushed_s > FLUSH_S:
            os.write(self._fd, self._noted.tobytes())
            del self._noted[:]
            self._flushed_s = wall
            now = self._now()
        self._before = now
        self._loop.call_later(EVERY_S, self._turn)


class _Policy(asyncio.DefaultEventLoopPolicy):
    def new_event_loop(self) -> asyncio.AbstractEventLoop:
        loop = super().new_event_loop()
        loop.call_soon(_Probe, loop, os.environ[FILE])
        return loop


if __name__ == "__main__":
    asyncio.set_event_loop_policy(_Policy())
    sys.exit(main())
