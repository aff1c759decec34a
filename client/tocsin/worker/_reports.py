"""Batches the reports of ended attempts into frames for one stream. Reads no clock."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence

from tocsin.v1 import worker_pb2
from tocsin.worker._lease import Key, Lease

REPORTS_IN_FLIGHT_MAX = 8  # unanswered frames; more would delay heartbeats too long
REPORT_EVERY = 0.01  # seconds between two frames, unless the reports fill one
REPORT_SIBLINGS = 0.002  # seconds that a report waits for those of attempts that still run
REPORT_BEHIND = 0.1  # replaces REPORT_EVERY while a frame is unanswered, as the node is busy
REPORT_BUSY = 0.25  # seconds to collect reports while other runs are waiting to start
REPORT_BYTES_MAX = 1024 * 1024  # size limit of a frame, far below the gRPC message limit
BATCH_DEFAULT = 256  # items in one frame, if the leader names no limit

Item = worker_pb2.Completions.Item
Report = Item | bytes  # bytes: the result of an attempt that succeeded
Ended = tuple[Lease, Report]


class Reports:
    """The reports that one stream has to send, or has sent without an answer.

    Args:
        unacknowledged: the session's reports. A new stream resends those that are still in it.

    Attributes:
        uses_groups: whether the leader accepts successes as parallel lists, and the worker's free
            slots (credit) in the same frame.
        gathering_since: when the oldest unsent report was added.
    """

    def __init__(self, unacknowledged: Mapping[Key, Ended]) -> None:
        self.unsent = deque(unacknowledged.values())
        self.uses_groups = False
        self.batch_max = BATCH_DEFAULT
        self._unacknowledged = unacknowledged
        self._unanswered: dict[int, list[Ended]] = {}  # by frame number
        self._seq = 0
        self._sent_time = -math.inf
        self.gathering_since = -math.inf

    def welcomed(self, welcome: worker_pb2.Welcome) -> None:
        self.batch_max = welcome.max_batch or BATCH_DEFAULT
        self.uses_groups = welcome.reads_groups

    def add(self, ends: Sequence[Ended], now: float) -> None:
        if not self.unsent:
            self.gathering_since = now
        self.unsent.extend(ends)

    def answered(self, seq: int) -> Sequence[Ended]:
        """The reports of a frame that the leader has answered."""
        return self._unanswered.pop(seq, ())

    def due(self, *, slots: int, is_busy: bool, is_running: bool) -> float:
        """When to send a frame. A lone report goes at once, and so does one for every slot.

        Args:
            is_busy: runs are waiting for their handlers to be called.
            is_running: other attempts are running. Those that started together often end together.
        """
        if not self.unsent or len(self._unanswered) >= REPORTS_IN_FLIGHT_MAX:
            return math.inf
        if len(self.unsent) >= min(slots, self.batch_max):
            return -math.inf
        if is_busy:
            return self.gathering_since + REPORT_BUSY
        paced = self._sent_time + (REPORT_BEHIND if self._unanswered else REPORT_EVERY)
        return max(paced, self.gathering_since + REPORT_SIBLINGS) if is_running else paced

    def next_frame(self, now: float) -> worker_pb2.Completions | None:
        """Builds the next frame. None if every unsent report has been acknowledged or dropped."""
        frame = worker_pb2.Completions(seq=self._seq + 1)
        unsent, unacknowledged = self.unsent, self._unacknowledged
        sent: list[Ended] = []
        # Successes are sent as three parallel lists: `runs`, `tokens` and `results`.
        runs: list[str] = []
        tokens: list[int] = []
        results: list[bytes] = []
        size = 0
        while unsent and len(sent) < self.batch_max and size < REPORT_BYTES_MAX:
            end = unsent.popleft()
            lease, report = end
            key = lease.key
            if unacknowledged.get(key) is not end:
                continue
            sent.append(end)
            if not isinstance(report, bytes):
                frame.items.append(report)
                size += report.ByteSize()
                continue
            size += len(report)
            if self.uses_groups:
                run, token = key
                runs.append(run)
                tokens.append(token)
                results.append(report)
            else:
                put_lease(frame.items.add(result=report).lease, lease)
        if not sent:
            return None
        if runs:
            successes = frame.successes
            successes.runs.extend(runs)
            successes.fencing_tokens.extend(tokens)
            successes.results.extend(results if any(results) else ())
        self._seq, self._sent_time = self._seq + 1, now
        self._unanswered[self._seq] = sent
        return frame


def wire_lease(lease: Lease) -> worker_pb2.Lease:
    return worker_pb2.Lease(run=lease.run, attempt=lease.attempt, fencing_token=lease.token)


def put_lease(wire: worker_pb2.Lease, lease: Lease) -> None:
    """As `wire_lease`, but fills an existing message, which is faster than copying one."""
    wire.run = lease.run
    wire.attempt = lease.attempt
    wire.fencing_token = lease.token
