"""Credit, the number of further runs that a leader may assign, and when to send it.

This module reads no clock.
"""

import math
from collections.abc import Collection

from tocsin.v1 import worker_pb2

REPORTS_WAITING_MAX = 1_000  # maximum unsent reports; at this many, the worker accepts no runs
# The most leases that Hello, the first frame of a stream, may list. Leases whose reports are
# unacknowledged count too.
HELD_MAX = 10_000
# Minimum seconds between two updates of the credit, so that several small changes share one frame.
COALESCE = 0.02
COALESCE_LITTLE = 0.1  # used instead of COALESCE when the credit has grown by less than a quarter


def room(leases: int, unsent_reports: int) -> int:
    """Returns how many more runs a session can take, however many slots are free.

    After a reconnect, Hello must list every lease. Those with unacknowledged reports take no slot,
    so the slots alone do not keep their number below `HELD_MAX`. They also need heartbeats, so the
    session takes fewer runs while reports pile up.
    """
    return min(HELD_MAX - leases, REPORTS_WAITING_MAX - unsent_reports)


class Credit:
    """The credit that one stream has sent. Each method takes the current credit as `slots`."""

    def __init__(self, handlers: Collection[str] = ()) -> None:
        self.assign_seq = 0  # the number of the last assignment frame received
        self.allows_prefetch = False
        self.prefetch = 0  # the current credit beyond the slots
        self.repeat_time = math.inf  # when to send it even if unchanged, as a sign of life
        self._handlers = handlers  # a live view of those that may be prefetched
        self._sent: tuple[int, int, int] | None = None  # the slots, `assign_seq` and `prefetch`
        self._sent_time = -math.inf

    def has_changed(self, slots: int) -> bool:
        return self._sent != (slots, self.assign_seq, self.prefetch)

    def due(self, slots: int, *, is_shared: bool, reports_follow: bool) -> float:
        """Returns when the credit is due in a frame of its own.

        Args:
            is_shared: other shards share the worker's slots.
            reports_follow: a frame of reports will soon carry the credit.
        """
        if self._sent is not None:
            sent, seq, prefetch = self._sent
            if seq != self.assign_seq:
                # Assignments have arrived since the last credit frame. Send the next one at once:
                # it acknowledges them, and they cannot start before that.
                return -math.inf
            if slots == sent and prefetch == self.prefetch:
                return self.repeat_time
            if slots < sent and is_shared:
                return -math.inf  # withdraw at once the slots that went to another shard
            if 0 < (slots - sent) * 4 < max(1, slots):
                return self._sent_time + COALESCE_LITTLE
        return math.inf if reports_follow else self._sent_time + COALESCE

    def next_frame(self, slots: int, now: float) -> worker_pb2.Credit:
        self._sent, self._sent_time = (slots, self.assign_seq, self.prefetch), now
        if now >= self.repeat_time:
            self.repeat_time = math.inf
        frame = worker_pb2.Credit(slots=slots, seen_assign_seq=self.assign_seq)
        if self.prefetch:
            frame.prefetch, frame.prefetch_handlers[:] = self.prefetch, sorted(self._handlers)
        return frame
