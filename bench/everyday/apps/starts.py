"""Records when handlers start, in a file of the working directory that all processes append to.

The benchmark counts these records instead of asking a queue, which would cost that queue CPU.
"""

import functools
import os
import struct
import time

FILE = "starts"
RECORD = struct.Struct("d")  # seconds of the monotonic clock, which all processes share


def record() -> float:
    now_s = time.monotonic()
    os.write(_descriptor(), RECORD.pack(now_s))
    return now_s


@functools.cache
def _descriptor() -> int:
    return os.open(FILE, os.O_WRONLY | os.O_APPEND)
