"""Ends the process of a drained worker if handlers, threads or a stalled log keep it alive.

Handlers run on daemon threads, which Python abandons. But it waits for a thread or pool that a
handler has started, and an async handler can block the event loop or ignore its cancellation.
"""

import atexit
import contextlib
import logging
import os
import sys
import threading
import time

from tocsin.worker._capture._log_writer import is_left_stalled

log = logging.getLogger("tocsin.worker")

EXIT_WITHIN = 5.0  # seconds for an orderly exit


def ensure_exit(
    returned: threading.Event, *, within: float, code: int, spares_threads: bool = False
) -> None:
    """Exits if `Worker.run` has not `returned` in time, or if Python later hangs at its exit.

    A program that continues after `Worker.run` is not disturbed.

    Args:
        spares_threads: nothing is known to be stuck. The present threads then get all of `within`,
            and those that the program starts later may finish.
    """
    end_time, present = time.monotonic() + within, set(threading.enumerate())
    exiting, joined, overdue = threading.Event(), threading.Event(), threading.Event()
    # Python calls the first before it waits for its threads, and the second afterwards.
    if register := getattr(threading, "_register_atexit", None):
        register(exiting.set)
    atexit.register(joined.set)

    def watch() -> None:
        if returned.wait(within + EXIT_WITHIN):
            (exiting.wait if register else threading.main_thread().join)()
            if spares_threads:
                joined.wait(max(0.0, end_time - time.monotonic()))
                for thread in set(threading.enumerate()) - present:
                    if thread.is_alive() and not thread.daemon:
                        thread.join()
            if joined.wait(EXIT_WITHIN):
                if not is_left_stalled():
                    return
                time.sleep(EXIT_WITHIN)  # for exit handlers, of which that of `logging` hangs
        overdue.set()
        time.sleep(1.0)
        os._exit(code)

    def flush() -> None:  # on its own thread, because a stuck handler may hold a stream's lock
        overdue.wait()
        log.warning("exiting without waiting for stuck handlers or threads")
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()

    for target in (watch, flush):
        threading.Thread(target=target, name="tocsin-exit", daemon=True).start()
