"""Finds the run whose work is making a call."""

import os

from tocsin.context import current


def calling_run() -> str:
    """The run of this handler, or of the command that this process belongs to. Empty if none."""
    try:
        return current().run
    except LookupError:
        return os.environ.get("TOCSIN_RUN", "")


def is_in_handler() -> bool:
    try:
        current()
    except LookupError:
        return False
    return True
