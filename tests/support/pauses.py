"""Raft's clock for the nodes inside the test process.

A busy machine can pause the process for longer than the tests' election timeouts. All its nodes
then miss their heartbeats at once, and elect a leader that no test expects. Nodes in processes of
their own keep the real clock.
"""

import threading
from time import monotonic

# With a heartbeat interval added, this is below the election timeouts of clusters with peers.
STEP_MAX_S = 0.2


class PauselessClock:
    """Monotonic seconds, which advance by at most `STEP_MAX_S` between two readings."""

    def __init__(self):
        self._lock = threading.Lock()
        self._read_at = self._now = monotonic()

    def __call__(self):
        with self._lock:
            real = monotonic()
            self._now += min(real - self._read_at, STEP_MAX_S)
            self._read_at = real
            return self._now
