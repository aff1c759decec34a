"""Measures how late the event loop runs, and logs the cause of each long stall.

A timer on the loop measures the lag. A thread samples the loop's stack while the timer is overdue.
"""

import asyncio
import enum
import logging
import math
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from tocsin._platform import cpu

TICK_S = 0.05
# A mostly idle loop ticks this much later. The same gap between two ticks counts as a stall, so no
# stall is missed because of it.
REST_S = 0.05
RESTS_BELOW = 0.25  # the busy share of the last tick
STALL_S = 0.2  # lag, including any rest, from which a warning is logged
SUMMARY_S = 60.0  # stalls that the host causes get one line in this time
SAMPLE_S = 0.1
BUSY_OVER_S = 2.0  # the time constant of the average in `LoopMonitor.busy`
FRAMES_LOGGED = 6

log = logging.getLogger("tocsin_node.loop_monitor")


class StallCause(enum.StrEnum):
    CPU = "cpu"  # this process was computing
    BLOCKED = "blocked"  # the loop waited in a system call, such as a disk write
    HOST = "host"  # the process was frozen, or waited for a processor


class Usage(NamedTuple):
    """Seconds, as running totals or as the difference of two readings."""

    wall: float
    cpu: float  # of all threads, since any of them can hold the interpreter lock
    runnable: float  # the loop's thread waited for a processor
    frozen: float  # the sampling thread did not run either
    loop_cpu: float = 0.0  # of the loop's thread alone

    def cause(self) -> StallCause:
        host = max(self.runnable, self.frozen - self.cpu)
        shares = {
            StallCause.CPU: self.cpu,
            StallCause.HOST: host,
            StallCause.BLOCKED: self.wall - TICK_S - self.cpu - host,
        }
        return max(shares, key=shares.__getitem__)


class LoopMonitor:
    """Watches the running event loop.

    Args:
        observe: called on each tick with the lag in seconds, and with its cause if it is a stall.

    Attributes:
        busy: the recent share of its time that the loop computed or waited for a processor.
    """

    def __init__(
        self,
        elapsed_ms: Callable[[], int],
        observe: Callable[[float, StallCause | None], None] | None = None,
    ) -> None:
        self._elapsed_ms = elapsed_ms
        self._observe = observe
        self.busy = 0.0
        self._rest_s = 0.0
        self._tick_s = self._elapsed_ms() / 1_000
        self._sampler = self._tick_s, 0.0  # when it last ran, and its total delay until then
        self._stacks: Counter[str] = Counter()  # sampled since the last tick
        self._host_lags_s: list[float] = []  # the host's stalls that wait for their summary
        self._summary_s = -math.inf  # when the host's stalls may be logged again

    async def run(self) -> None:
        """Runs until cancelled."""
        stop = threading.Event()
        arguments = threading.get_ident(), stop
        threading.Thread(
            target=self._sample, args=arguments, name="loop-monitor", daemon=True
        ).start()
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def tick(before: Usage) -> None:  # A task would need two iterations of the loop.
            nonlocal timer
            now = self._usage(runnable_s())
            try:
                self._report(before, now)
            finally:
                self._stacks.clear()
                busy_s = now.loop_cpu - before.loop_cpu + now.runnable - before.runnable
                self._rest_s = REST_S if busy_s < RESTS_BELOW * (now.wall - before.wall) else 0.0
                self._tick_s = now.wall + self._rest_s
                timer = loop.call_later(TICK_S + self._rest_s, tick, now)

        with cpu.runnable_clock() as runnable_s:
            timer = loop.call_later(TICK_S, tick, self._usage(runnable_s()))
            try:
                await loop.create_future()
            finally:
                timer.cancel()
                stop.set()

    def _usage(self, runnable_s: float) -> Usage:
        now_s = self._elapsed_ms() / 1_000
        return Usage(now_s, cpu.used_s(), runnable_s, self._frozen_s(now_s), cpu.thread_used_s())

    def _frozen_s(self, now_s: float) -> float:
        sampled_s, frozen_s = self._sampler
        return frozen_s + max(0.0, now_s - sampled_s - SAMPLE_S)

    def _report(self, before: Usage, now: Usage) -> None:
        gap_s, rest_s = now.wall - before.wall, self._rest_s
        lag_s, cause = max(0.0, gap_s - TICK_S - rest_s), None
        busy_s = now.loop_cpu - before.loop_cpu + now.runnable - before.runnable
        self.busy = (self.busy * BUSY_OVER_S + busy_s) / (BUSY_OVER_S + gap_s)
        if lag_s + rest_s >= STALL_S:
            used = Usage(*(new - old for new, old in zip(now, before, strict=True)))
            # The sampler misses the start of a freeze, which matters more for a shorter lag.
            cause = used._replace(wall=gap_s - rest_s, frozen=used.frozen + rest_s / 2).cause()
        if cause is StallCause.HOST:
            self._host_lags_s.append(lag_s)
        elif cause is not None:
            stacks = self._stacks.copy().most_common(1)
            log.warning(
                "event loop stalled for %d ms (cause: %s; CPU used: %d ms)%s",
                lag_s * 1_000,
                cause,
                (now.cpu - before.cpu) * 1_000,
                f" in {stacks[0][0]}" if stacks else "",
            )
        if self._host_lags_s and now.wall >= self._summary_s:
            self._summarize_host_stalls(now.wall)
        if self._observe is not None:
            self._observe(lag_s, cause)

    def _summarize_host_stalls(self, now_s: float) -> None:
        lags_s, self._host_lags_s = self._host_lags_s, []
        self._summary_s = now_s + SUMMARY_S
        log.warning(
            "event loop stalled for %d ms (cause: host; %s)",
            max(lags_s) * 1_000,
            f"the longest of {len(lags_s)} stalls in the last minute"
            if len(lags_s) > 1
            else "the machine is busy or was frozen",
        )

    def _sample(self, thread_id: int, stop: threading.Event) -> None:
        while not stop.wait(SAMPLE_S):
            now_s = self._elapsed_ms() / 1_000
            self._sampler = now_s, self._frozen_s(now_s)
            if now_s - self._tick_s > 2 * TICK_S:
                self._stacks[_stack_of(thread_id)] += 1


def _stack_of(thread_id: int) -> str:
    frames = traceback.walk_stack(sys._current_frames().get(thread_id))
    return " < ".join(
        f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"
        for frame, _ in islice(frames, FRAMES_LOGGED)
    )
