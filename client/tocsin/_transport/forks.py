"""Keeps a forked child away from its parent's gRPC state, whose threads the child lacks."""

import ctypes
import os
import weakref
from typing import ClassVar

from tocsin._transport.green_threads import require_real_threads
from tocsin.errors import ConfigError


class Forks:
    """Tracks whether this process was forked from one that had used gRPC."""

    channels: ClassVar[weakref.WeakSet[object]] = weakref.WeakSet()
    _used = False
    _inherited = False

    @classmethod
    def check(cls) -> None:
        """Raises ConfigError if opening a channel could hang."""
        if not cls._used:  # A poller that has already started has a real thread.
            require_real_threads()
        if cls._inherited:
            raise ConfigError(
                "this process was forked after its parent had called a node, which gRPC does not "
                "support: make the first call after the fork (with gunicorn --preload, in the "
                "post_worker_init hook), or start processes with 'spawn'"
            )
        cls._used = True

    @classmethod
    def after_in_child(cls) -> None:
        cls._inherited = cls._used
        # Leak the channels, even at exit: freeing one hangs the child and can break the parent.
        for channel in cls.channels:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(channel))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=Forks.after_in_child)
