"""Keeps the worker's signal handlers out of processes that a handler forks.

A forked child shares asyncio's wakeup socket. Unless the child resets its signal handling, a
SIGTERM that a process pool sends to the child would drain the worker and leave the child running.
"""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator

SIGNALS = (signal.SIGTERM, signal.SIGINT)
# Signals this close to the first are copies of it. A wrapper such as `timeout` passes a signal on
# to its child, which also receives it as a member of the process group.
REPEAT_AFTER_S = 0.1

_serving: list[None] = []  # one item for each worker that is serving in this process
_forking = threading.local()


@contextlib.contextmanager
def reset_in_children() -> Iterator[None]:
    _serving.append(None)
    try:
        yield
    finally:
        del _serving[-1:]


def _block() -> None:
    """Blocks SIGTERM and SIGINT during a fork, until the child has reset its signal handlers."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS) if _serving else None


def _unblock() -> None:
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset() -> None:
    if _serving:
        _serving.clear()
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        # Ignore SIGINT in the child. Ctrl-C sends it to the whole process group, but should only
        # drain the worker, which lets running handlers and their children finish.
        signal.signal(signal.SIGINT, lambda *_: None)
    _unblock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)
