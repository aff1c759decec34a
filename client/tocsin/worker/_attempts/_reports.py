"""Batches the reports of ended attempts into frames for one stream. Reads no clock."""

import logging
import math
from collections import deque
from collections.abc import Mapping, Sequence

from tocsin.v1 import run_pb2, worker_pb2
from tocsin.worker._attempts._arguments import EncodedList, NoResult
from tocsin.worker._capture._logs import Uploader
from tocsin.worker._capture._report_logs import ReportLogs
from tocsin.worker._capture._text import loggable
from tocsin.worker._lease import Key, Lease

log = logging.getLogger("tocsin.worker")

# The most frames of reports that may await the leader's answer. More would delay the heartbeats,
# which use the same stream.
REPORTS_IN_FLIGHT_MAX = 8
REPORT_EVERY = 0.01  # minimum seconds between two frames, unless enough reports wait to fill one
# Used instead of REPORT_EVERY while an earlier frame is unanswered, which means the node is busy.
REPORT_BEHIND = 0.1
REPORT_BUSY = 0.25  # seconds to collect reports while other runs are waiting to start
REPORT_BYTES_MAX = 1024 * 1024  # size limit of a frame, far below the gRPC message limit
BATCH_DEFAULT = 256  # items in one frame, if the leader names no limit

# A log entry costs the cluster as much as several runs. A worker with up to FEW_SLOTS slots would
# cause one for every run or two, so it reports attempts that end close together in one frame.
FEW_SLOTS = 32
SHORT_ATTEMPT = 0.05  # seconds; the report of a longer attempt does not wait for other attempts
NEXT_END_WITHIN = 0.005  # seconds that the reports of short attempts wait for another one to end
# Its slots stay empty until their reports are sent, so it does not pause between frames until this
# many are unanswered, and then only for FEW_BEHIND seconds.
FEW_IN_FLIGHT = 2
FEW_BEHIND = 0.02

# A larger worker that is at least half full may end only a few attempts in each REPORT_EVERY. It
# waits for the reports of one slot in this many, so that only a small share of its slots is empty.
SLOTS_PER_REPORT = 16
ENOUGH_REPORTS = 32  # it never waits for more than this many
FULL_EVERY = 0.05  # seconds after the previous frame at which it stops waiting

Item = worker_pb2.Completions.Item
Report = Item | bytes  # a successful attempt's report is just its result, as bytes
Ended = tuple[Lease, Report]


class Reports:
    """The reports that one stream has to send, or has sent without an answer.

    Args:
        unacknowledged: the session's live map of reports that the leader has not acknowledged. A
            new stream sends all of them again.

    Attributes:
        logs: adds small logs to the frames. None if the worker keeps no logs.
    """

    def __init__(self, unacknowledged: Mapping[Key, Ended], slots: int) -> None:
        self.unsent = deque(unacknowledged.values())
        self.logs: ReportLogs | None = None
        self._is_small = slots <= FEW_SLOTS
        self.batch_max = BATCH_DEFAULT
        self._slots = slots
        self._unacknowledged = unacknowledged
        self._unanswered: dict[int, list[Ended]] = {}  # by frame number
        self._seq = 0
        self._sent_time = -math.inf
        self._gathering_since = -math.inf
        self._held_until = -math.inf

    def welcomed(self, welcome: worker_pb2.Welcome, uploader: Uploader | None = None) -> None:
        self.batch_max = welcome.max_batch or BATCH_DEFAULT
        if uploader is not None:
            self.logs = ReportLogs(uploader, welcome)

    def add(self, ends: Sequence[Ended], now: float) -> None:
        if not self.unsent:
            self._gathering_since = now
        self.unsent.extend(ends)
        if self._is_small and all(now - lease.received < SHORT_ATTEMPT for lease, _ in ends):
            self._held_until = min(now + NEXT_END_WITHIN, self._gathering_since + SHORT_ATTEMPT)
        else:
            self._held_until = -math.inf

    def answered(self, seq: int) -> Sequence[Ended]:
        """Marks frame number `seq` as answered by the leader, and returns the reports it held."""
        return self._unanswered.pop(seq, ())

    def held_slots(self, running: int) -> int:
        """Counts the free slots that are offered again only with the next frame of reports.

        The leader then commits those reports and the grants that refill the slots in one log entry.

        Args:
            running: how many other attempts are running.
        """
        count = len(self.unsent)
        if self._is_small:
            return count
        enough = min(self._slots // SLOTS_PER_REPORT, ENOUGH_REPORTS)
        return count if count < enough and running * 2 >= self._slots else 0

    def due(self, *, is_busy: bool, running: int, refill: int = 0) -> float:
        """Returns when the next frame of reports is due.

        Reports are held briefly so that they share a frame. They are due at once if they fill a
        frame, if there are as many as the worker has slots, or if the worker is otherwise idle and
        has not just sent a frame.

        Args:
            is_busy: runs are waiting for their handlers to be called.
            running: how many other attempts are running. They may end soon, because attempts that
                started together often end together.
            refill: how many runs a prefetching worker asks for at once. Fewer reports wait briefly
                for the last runs of its queue, which would otherwise need a cycle of their own.
        """
        if not self.unsent or len(self._unanswered) >= REPORTS_IN_FLIGHT_MAX:
            return math.inf
        if len(self.unsent) >= min(self._slots, self.batch_max):
            return self._held_until if running and len(self.unsent) < refill else -math.inf
        if self._is_small:
            held_until = self._held_until if running else -math.inf
            is_behind = len(self._unanswered) >= FEW_IN_FLIGHT
            return max(held_until, self._sent_time + FEW_BEHIND) if is_behind else held_until
        if is_busy:
            return self._gathering_since + REPORT_BUSY
        if self._unanswered:
            return self._sent_time + REPORT_BEHIND
        return self._sent_time + (FULL_EVERY if self.held_slots(running) else REPORT_EVERY)

    def next_frame(self, now: float) -> worker_pb2.Completions | None:
        """Builds the next frame of reports. Returns None if no report still needs sending."""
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
            if type(report) is bytes:
                size += len(report)
                run, token = key
                runs.append(run)
                tokens.append(token)
                results.append(report)
            else:
                item = success(lease, report) if isinstance(report, bytes) else report
                frame.items.append(item)
                size += item.ByteSize()
        if not sent:
            return None
        if runs:
            successes = frame.successes
            successes.runs.extend(runs)
            successes.fencing_tokens.extend(tokens)
            successes.results.extend(results if any(results) else ())
        if self.logs is not None and self.logs.held:
            self.logs.attach(frame, [lease for lease, _ in sent])
        self._seq, self._sent_time = self._seq + 1, now
        self._unanswered[self._seq] = sent
        return frame


def success(lease: Lease, result: bytes) -> Item:
    if isinstance(result, EncodedList):
        parts = worker_pb2.Completions.PartList.FromString(result)
        return Item(lease=wire_lease(lease), parts=parts)
    if isinstance(result, NoResult):
        log.warning("%s: succeeded without a result: %s", lease.run, loggable(result.reason))
        details = run_pb2.AttemptDetails(result_error=result.reason)
        return Item(lease=wire_lease(lease), result=b"", details=details)
    return Item(lease=wire_lease(lease), result=result)


def is_success(report: Report) -> bool:
    return isinstance(report, bytes) or report.WhichOneof("outcome") in ("result", "parts")


def log_if_rejected(ack: worker_pb2.CompletionAcks.Item) -> None:
    run, token = ack.lease.run, ack.lease.fencing_token
    if ack.outcome == worker_pb2.COMPLETION_OUTCOME_FENCED:
        newer = ack.current_token != token
        why = f"token {ack.current_token} is newer" if newer else "its lease had ended"
        log.warning(
            "%s: the report with token %d came too late and was rejected: %s", run, token, why
        )
    elif ack.outcome == worker_pb2.COMPLETION_OUTCOME_RUN_NOT_FOUND:
        log.warning("%s: the run no longer exists; its report was dropped", run)


def wire_lease(lease: Lease) -> worker_pb2.Lease:
    return worker_pb2.Lease(run=lease.run, attempt=lease.attempt, fencing_token=lease.token)


def put_lease(wire: worker_pb2.Lease, lease: Lease) -> None:
    """Copies a lease into an existing protobuf message, which is faster than building a new one."""
    wire.run = lease.run
    wire.attempt = lease.attempt
    wire.fencing_token = lease.token
