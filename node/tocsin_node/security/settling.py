"""Reads files that an operator may be replacing.

`cp` and `scp` truncate a file before they write it, and a certificate arrives apart from its key.
So files count as invalid only if they stay invalid for a moment.
"""

import contextlib
import time
from collections.abc import Callable
from typing import TypeVar

PAUSES_S = (0.05, 0.15, 0.3)

_T = TypeVar("_T")


def read_settled(read: Callable[[], _T], *invalid: type[Exception]) -> _T:
    """Repeats `read` while it raises one of `invalid`. Blocks for up to half a second."""
    for pause_s in PAUSES_S:
        with contextlib.suppress(*invalid):
            return read()
        time.sleep(pause_s)
    return read()
