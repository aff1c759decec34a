"""Flushes telemetry in an attempt's process, which exits without running `atexit` hooks."""

import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator

# Seconds to wait for all flushes together, so that an unreachable telemetry server cannot hold up
# the attempt.
FLUSH_TIMEOUT_S = 2.0

_PROVIDERS = {
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry._logs": "get_logger_provider",
}


@contextlib.contextmanager
def flushed() -> Iterator[None]:
    """Flushes Sentry and OpenTelemetry after the block, if the program has imported them."""
    try:
        yield
    finally:
        deadline = time.monotonic() + FLUSH_TIMEOUT_S
        threads = [threading.Thread(target=flush, daemon=True) for flush in _flushes()]
        with contextlib.suppress(RuntimeError):  # raised if no thread can be started
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(max(0.0, deadline - time.monotonic()))


def _flushes() -> Iterator[Callable[[], object]]:
    if flush := getattr(sys.modules.get("sentry_sdk"), "flush", None):
        yield flush
    for module, name in _PROVIDERS.items():
        get_provider = getattr(sys.modules.get(module), name, None)
        if get_provider and (flush := getattr(get_provider(), "force_flush", None)):
            yield flush
