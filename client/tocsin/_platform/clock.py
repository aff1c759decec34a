"""A steady clock that all processes share and that keeps counting while the host is suspended."""

import functools
import time
from collections.abc import Callable

# On macOS, CLOCK_MONOTONIC counts time asleep, but time.monotonic() does not.
_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))

boottime: Callable[[], float] = (
    time.monotonic if _CLOCK is None else functools.partial(time.clock_gettime, _CLOCK)
)
boottime_ns: Callable[[], int] = (
    time.monotonic_ns if _CLOCK is None else functools.partial(time.clock_gettime_ns, _CLOCK)
)
