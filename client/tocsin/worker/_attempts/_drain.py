"""The state of one session's drain: its reason, its deadlines and its end. Reads no clock."""

from tocsin.v1 import worker_pb2

ABORT_WITHIN = 8.0  # seconds that an abort waits for handlers and acknowledgements
# Seconds that a draining worker, once its attempts have ended, waits for a silent leader to
# acknowledge the last reports.
REPORT_WITHIN = 20.0
# Seconds of a drain until the worker names the runs that it waits for, and between repeats.
REMIND_AFTER = 5.0
REMIND_EVERY = 60.0
# Kinds of error. During a drain, the first replaces the second.
DRAINING = "draining"
LEASE_LOST = "lease-lost"


class Drain:
    """Whether a session drains, and until when. Any thread may call `begin` and read `reason`."""

    def __init__(self) -> None:
        self.reason: str | None = None  # None until the drain begins
        self.is_sent = False  # whether the current stream has reported the drain to the leader
        self._stop_time: float | None = None  # when attempts that are still running get stopped
        self._abort_time: float | None = None  # when the session ends, whatever still runs
        self._idle_since: float | None = None  # when the last attempt ended
        self._remind_time: float | None = None

    def begin(self, reason: str, until: float | None) -> bool:
        """Begins the drain, or brings its deadline forward. Returns whether it has just begun."""
        if until is not None:
            self._stop_time = until if self._stop_time is None else min(until, self._stop_time)
        is_new = self.reason is None
        if is_new:
            self.reason = reason
        return is_new

    def next_frame(self, now: float) -> worker_pb2.Drain:
        self.is_sent = True
        frame = worker_pb2.Drain(reason=self.reason or "")
        if self._stop_time is not None:
            frame.deadline.FromMilliseconds(max(0, int((self._stop_time - now) * 1_000)))
        return frame

    def must_stop(self, now: float) -> bool:
        """Whether the deadline has passed, and the attempts have not been stopped yet."""
        return self._stop_time is not None and now >= self._stop_time and self._abort_time is None

    def must_remind(self, now: float) -> bool:
        """Whether it is time to name the runs that the drain waits for."""
        if self.reason is None or self._abort_time is not None:
            return False
        if self._remind_time is None:
            self._remind_time = now + REMIND_AFTER
        if now < self._remind_time:
            return False
        self._remind_time = now + REMIND_EVERY
        return True

    def stopped(self, now: float) -> None:
        self._abort_time = now + ABORT_WITHIN

    def is_over(self, now: float, *, is_working: bool, has_reports: bool, heard: float) -> bool:
        """Whether the session may end. `heard` is the time of the leader's last frame."""
        if self._abort_time is not None and now >= self._abort_time:
            return True
        if self.reason is None or is_working:
            return False
        if self._idle_since is None:
            self._idle_since = now
        return not has_reports or now - max(self._idle_since, heard) >= REPORT_WITHIN
