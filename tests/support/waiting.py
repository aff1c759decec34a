"""Waits for a condition by blocking the thread. Async tests use `async_waiting`."""

import inspect
import time

PATIENCE_S = 60.0


def until(condition, what="", *, within_s=PATIENCE_S, logs=str):
    """Returns the condition's first true value, or raises TimeoutError.

    Args:
        what: Describes the condition in the error. The default is its source.
        logs: Returns more text for the error.
    """
    start = time.monotonic()
    while not (found := condition()):
        waited_s = time.monotonic() - start
        if waited_s > within_s:
            raise timed_out(condition, what, within_s, logs)
        time.sleep(min(0.005 + waited_s / 20, 0.1))
    return found


def timed_out(condition, what, within_s, logs):
    try:
        what = what or inspect.getsource(condition).strip()
    except OSError, TypeError:
        what = repr(condition)
    return TimeoutError(f"not within {within_s:g} s: {what}\n{logs()}".rstrip())
