"""A worker's process keeps the threads that check timers, but a test must end them."""

import contextlib

from tocsin.outbox import _timers


@contextlib.contextmanager
def ending_timer_threads():
    try:
        yield
    finally:
        _timers._threads().shutdown()
        _timers._threads.cache_clear()
