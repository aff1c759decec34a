"""Notices the end of a burst of writes, which is a good time for an early snapshot.

A restart applies the log since the last snapshot again, which takes much longer than loading the
resulting state. After a burst, a quiet cluster could need a day to reach its next snapshot.
"""

WINDOW_S = 5.0
CALM_FACTOR = 10  # a burst has ended when a window has this many times less log than the busiest
BYTES_MIN = 8 * 1024 * 1024  # less log is applied within a few seconds
# The log must also be this share of `snapshot_every` and of the last snapshot, so that frequent
# bursts do not keep a node busy with snapshots.
SHARE_MIN = 1 / 8


class Bursts:
    def __init__(self) -> None:
        self._window_end = 0.0
        self._window_bytes = 0
        self._peak_bytes = 0

    def add(self, size_bytes: int) -> None:
        self._window_bytes += size_bytes

    def reset(self) -> None:
        """Forgets the writes that a snapshot now covers."""
        self._window_bytes = self._peak_bytes = 0

    def has_ended(self, now: float) -> bool:
        """Whether a calm window has just ended that follows a busy one."""
        if now < self._window_end:
            return False
        written, self._window_bytes, self._window_end = self._window_bytes, 0, now + WINDOW_S
        self._peak_bytes = max(self._peak_bytes, written)
        return CALM_FACTOR * written < self._peak_bytes


def is_worth_a_snapshot(log_bytes: int, *, every_bytes: int, snapshot_bytes: int) -> bool:
    return log_bytes >= max(BYTES_MIN, SHARE_MIN * every_bytes, SHARE_MIN * snapshot_bytes)
