"""Detects monkey-patched threads, under which gRPC's poller blocks the whole process."""

import _thread

from tocsin.errors import ConfigError


def require_real_threads() -> None:
    """Raises ConfigError if gevent or eventlet has replaced threads with greenlets."""
    library = str(getattr(_thread.start_new_thread, "__module__", "")).partition(".")[0]
    if library in ("gevent", "eventlet"):
        raise ConfigError(
            f"{library} has replaced the threads of this process, so a gRPC call would freeze it: "
            "use Tocsin's HTTP API here, or real threads (with gunicorn, -k gthread)"
        )
