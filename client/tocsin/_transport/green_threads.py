"""Detects monkey patches under which the client's and the worker's threads cannot work.

With greenlets for threads, gRPC's poller blocks the whole process. With real threads but gevent's
queues, a thread that waits on a queue dies, also in Python's own thread pools.
"""

import _thread
import queue

from tocsin.errors import ConfigError


def require_real_threads() -> None:
    """Raises ConfigError if gevent or eventlet has replaced threads or their queues."""
    library = str(getattr(_thread.start_new_thread, "__module__", "")).partition(".")[0]
    if library in ("gevent", "eventlet"):
        raise ConfigError(
            f"{library} has replaced the threads of this process, so a gRPC call would freeze it: "
            "use Tocsin's HTTP API here, or real threads (with gunicorn, -k gthread)"
        )
    if queue.SimpleQueue.__module__.startswith("gevent."):
        raise ConfigError(
            "gevent has replaced the queues of this process, which Tocsin's threads cannot use: "
            "call patch_all(thread=False, queue=False), or use Tocsin's HTTP API here"
        )
