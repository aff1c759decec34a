"""Limits on a worker's lifetime: its attempts, its memory and its stuck slots."""

import sys
from typing import Literal

from tocsin._input.sizes import shown_size, size_bytes
lazy from tocsin._platform.process import resident_bytes

MEMORY_BYTES_MIN = 1024**2  # the lowest `max_memory`; a lower one was probably not meant as bytes


class Lifetime:
    """Decides when a worker must drain and exit, so that a process manager can restart it.

    Attributes:
        starts_left: how many more attempts may start.
        is_stuck: stuck slots have made the worker drain.

    Raises:
        ValueError: a limit is invalid.
    """

    def __init__(
        self,
        max_runs: int | None,
        max_memory: int | str | None,
        max_stuck: int | Literal["never"] | None = None,
    ) -> None:
        if max_stuck == "never":
            max_stuck = None
        for name, count in (("max_runs", max_runs), ("max_stuck", max_stuck)):
            if count is not None and (type(count) is not int or count < 1):
                raise ValueError(f"{name} is {count!r}: it must be a whole number, at least 1")
        size = max_memory if type(max_memory) is int else size_bytes(max_memory)
        if max_memory is not None and (size is None or size < MEMORY_BYTES_MIN):
            raise ValueError(
                f"max_memory is {max_memory!r}: it must be at least 1MiB, as a number of bytes "
                "or a size such as '512MiB' or '2GiB'"
            )
        self._max_runs = max_runs
        self._max_bytes = size
        self._max_stuck = max_stuck
        self.starts_left = max_runs or sys.maxsize
        self.is_stuck = False

    def started(self, count: int) -> str | None:
        """Counts attempts that have started. Returns the reason to drain, if there is one."""
        self.starts_left -= count
        return None if self.starts_left > 0 else f"reached max_runs ({self._max_runs})"

    def stuck(self, count: int, slots: int) -> str | None:
        """Returns the reason to drain with `count` stuck slots, if there is one."""
        if self._max_stuck is None or count < min(self._max_stuck, slots):
            return None
        self.is_stuck = True
        return f"has {count} of {slots} slots stuck, with max_stuck {self._max_stuck}"

    def ended(self) -> str | None:
        """Checks memory after attempts have ended. Returns the reason to drain, if there is one.

        Memory is checked only when an attempt ends, so a worker finishes some work even if its
        limit is too low.
        """
        if self._max_bytes is None or (used := resident_bytes()) <= self._max_bytes:
            return None
        self.starts_left = 0
        return f"uses {shown_size(used)}, above max_memory ({shown_size(self._max_bytes)})"
