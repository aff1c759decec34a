"""Tracks the attempts that were asked to stop but still run. Reads no clock.

Python cannot kill a thread. Such an attempt keeps its slot, and is never reported as ended, because
that would start its retry beside it sooner. Instead, a heartbeat gives the leader the handler's
stack, which the attempt's record gets if the lease expires. An attempt that outlasts its lease is
**stuck**: it is counted in heartbeats, and a drain does not wait for it.
"""

import logging
import math
from dataclasses import dataclass
from typing import Protocol

from tocsin.errors import Cancelled, ControlFlow, TimedOut
from tocsin.v1 import worker_pb2
from tocsin.worker._capture._text import loggable
from tocsin.worker._lease import Key

log = logging.getLogger("tocsin.worker")

DESCRIBE_AFTER = 5.0  # seconds from a stop request until the leader gets the handler's stack
STUCK_AFTER = 10.0  # seconds that a handler has to clean up after the cluster has ended its lease
STACKS_MAX = 32  # formatted at once, and in one heartbeat


class Stoppable(Protocol):
    def stack(self) -> str:
        """Where the handler is now, without its variables."""

    def log(self, data: bytes) -> None:
        """Adds to the attempt's log."""


@dataclass(slots=True)
class _Stopping:
    attempt: Stoppable
    cause: str
    since: float
    describe_time: float
    interrupted: bool  # by a drain or a lost lease, and not by a timeout or cancellation
    stuck_time: float = math.inf
    # If the lease has expired only by this worker's clock, its duration. A new leader would allow
    # it that long again, and could still accept the attempt's result.
    unconfirmed_s: float = 0.0

    def message(self, now: float) -> str:
        return f"{self.cause}, but the handler had not stopped {now - self.since:.0f} s later"


class StoppingAttempts:
    """The attempts of one session that have not yet obeyed a stop request."""

    def __init__(self) -> None:
        self.attempts: dict[Key, _Stopping] = {}
        self.stuck: set[Key] = set()

    def asked(self, key: Key, attempt: Stoppable, cause: ControlFlow, now: float) -> None:
        if key not in self.attempts:
            why = "the run was cancelled" if isinstance(cause, Cancelled) else str(cause)
            interrupted = not isinstance(cause, Cancelled | TimedOut)
            self.attempts[key] = _Stopping(attempt, why, now, now + DESCRIBE_AFTER, interrupted)

    def is_overrun(self, key: Key) -> bool:
        """Whether a timeout or cancellation was the first cause to stop an attempt."""
        return key in self.attempts and not self.attempts[key].interrupted

    def lost(self, key: Key, now: float, *, unconfirmed_s: float = 0.0) -> None:
        """Records the end of a stopping attempt's lease."""
        each = self.attempts[key]
        each.stuck_time = min(each.stuck_time, now + unconfirmed_s + STUCK_AFTER)
        each.unconfirmed_s = unconfirmed_s
        each.describe_time = each.since + DESCRIBE_AFTER  # the handler may have moved on

    def ended(self, key: Key) -> None:
        self.attempts.pop(key, None)
        if key in self.stuck:
            self.stuck.remove(key)
            log.info("%s: the stuck handler has ended, and its slot is free", key[0])

    def new_stream(self) -> None:
        """Describes every attempt again, because a leader keeps stacks only in memory."""
        for each in self.attempts.values():
            each.describe_time = each.since + DESCRIBE_AFTER

    def describe(self, heartbeat: worker_pb2.Heartbeat, now: float, *, is_draining: bool) -> None:
        """A draining worker may soon be killed, so it reports a timeout without the usual delay."""
        early = now + DESCRIBE_AFTER if is_draining else now
        due = [
            (key, each)
            for key, each in self.attempts.items()
            if (now if each.interrupted else early) >= each.describe_time
        ]
        for (run, token), each in due[:STACKS_MAX]:
            each.describe_time = math.inf
            lease = worker_pb2.Lease(run=run, fencing_token=token)
            heartbeat.stopping.add(
                lease=lease,
                message=each.message(now),
                stack=each.attempt.stack(),
                interrupted=each.interrupted,
            )

    def find_stuck(self, now: float, *, is_connected: bool) -> bool:
        """Marks and logs the attempts that have become stuck. Returns whether there were any."""
        count = 0
        for key, each in self.attempts.items():
            if each.unconfirmed_s and not is_connected:
                each.stuck_time = now + each.unconfirmed_s + STUCK_AFTER
            if now >= each.stuck_time and key not in self.stuck and count < STACKS_MAX:
                count += 1
                self.stuck.add(key)
                text = f"{each.message(now)}\n{each.attempt.stack()}"
                log.warning("%s: a slot is stuck: %s", key[0], loggable(text))
                each.attempt.log(text.encode())
        return count > 0
