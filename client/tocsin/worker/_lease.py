"""Tracks when this worker may continue an attempt and when it must stop. Reads no clock.

Callers pass CLOCK_BOOTTIME in seconds, which advances while a process is stopped or the machine
sleeps. A lease's duration counts from when the acknowledged heartbeat was *sent*, and a safety
margin is subtracted. This process therefore stops an attempt before the leader reassigns its run.

A new lease is unconfirmed: the leader may still release it without counting the attempt, so its
handler must not start. Once confirmed, it has a deadline that each acknowledged heartbeat extends.
The table only keeps records. The session starts, stops and reports attempts.
"""

import enum
import operator
from collections.abc import Iterable, KeysView, Sequence
from dataclasses import dataclass
from itertools import compress

CONFIRM_WITHIN = 2.0  # seconds that the leader waits for an assignment to be acknowledged
START_WITHIN = 1.0  # seconds after confirmation within which an attempt must start
# The leader's Confirmed frame lets a lease start only if the worker has recent proof that the
# sender is still the leader, such as an acknowledged heartbeat. This is the maximum age of that
# proof, as a fraction of the lease's duration.
PROOF_AGE_MAX = 1 / 3
# The worker treats a lease as expired this many seconds early, or a tenth of the lease's duration
# early if that is less.
MARGIN_MAX = 1.0
# The most unacknowledged heartbeats to remember. An acknowledgement of an older one is ignored.
_HEARTBEATS_KEPT = 256


# Identifies a lease by run and fencing token. The attempt number would not do, because a released
# lease's number is used again. A plain tuple is several times faster than a `NamedTuple`.
Key = tuple[str, int]


class End(enum.Enum):
    """Why an attempt must stop."""

    LEASE_LOST = "lease lost"
    TIMED_OUT = "timed out"


@dataclass(slots=True, eq=False)
class Lease:
    """One lease that this worker process holds.

    Attributes:
        duration: the seconds for which each acknowledged heartbeat renews the lease.
        received: when the assignment arrived. Once the lease is confirmed, it is the time of the
            confirmation.
        deadline: when the lease counts as lost. An attempt that has not started is then released.
        timeout: the attempt timeout in seconds, counted from `begun`, and until then `started`.
        begun: when the handler's thread took the attempt to execute it. That thread sets it.
            `started` is earlier: the time at which the session queued the attempt.
        finished: the handler has ended, and its report is not acknowledged yet.
        failed: the attempt ended without success.
        dropped: the lease was removed from the table.
        shard: the shard that granted it.
        prefetched: it was assigned beyond the worker's slots.
    """

    key: Key
    attempt: int
    duration: float
    timeout: float
    received: float
    deadline: float
    confirmed: bool = False
    started: float | None = None
    begun: float | None = None
    finished: bool = False
    failed: bool = False
    dropped: bool = False
    shard: int = 0
    prefetched: bool = False

    @property
    def run(self) -> str:
        return self.key[0]

    @property
    def token(self) -> int:
        return self.key[1]

    @property
    def stop_time(self) -> float:
        """When the attempt must stop if nothing else happens."""
        if self.finished:
            return float("inf")
        if self.started is None:
            return self.deadline
        return min(self.deadline, (self.begun or self.started) + self.timeout)


_timeout = operator.attrgetter("timeout")


class LeaseTable:
    """The leases that this process holds."""

    def __init__(self) -> None:
        self._leases: dict[Key, Lease] = {}
        self._newest: dict[str, Lease] = {}  # the newest lease on each run, by run name
        self.next_check = float("inf")  # no attempt needs to be stopped before this time
        # The send time and the leases of each unacknowledged heartbeat, by its number, oldest
        # first.
        self._sent: dict[int, tuple[float, Sequence[Key]]] = {}
        # The latest time at which the connected node is known to have been the leader.
        self._proven = float("-inf")

    def __contains__(self, key: Key) -> bool:
        return key in self._leases

    def __len__(self) -> int:
        return len(self._leases)

    def keys(self) -> KeysView[Key]:
        """A live view of the keys of all leases."""
        return self._leases.keys()

    def get(self, key: Key) -> Lease | None:
        return self._leases.get(key)

    def held(self) -> list[Lease]:
        """All leases, in the order of their assignment."""
        return list(self._leases.values())

    def assign(
        self, keys: Iterable[Key], attempt: int, *, duration: float, timeout: float, now: float
    ) -> list[Lease]:
        """Records new assignments. They cannot start until they are confirmed."""
        deadline = now + max(duration, CONFIRM_WITHIN)
        leases = [Lease(key, attempt, duration, timeout, now, deadline) for key in keys]
        for lease in leases:
            key = lease.key
            self._leases[key] = self._newest[key[0]] = lease
        self._check_by(deadline)
        return leases

    def older(self, keys: Iterable[Key]) -> list[Key]:
        """Returns each held lease for which `keys` has the same run with a higher fencing token."""
        newest = self._newest
        return [
            key
            for run, token in keys
            if run in newest
            for key in self._leases
            if key[0] == run and key[1] < token
        ]

    def has_any(self, runs: Iterable[str]) -> bool:
        return bool(self._newest) and not self._newest.keys().isdisjoint(runs)

    def start(self, leases: Sequence[Lease], now: float) -> list[bool]:
        """Returns whether each attempt may start now, and starts the timeouts of those that may."""
        may = [
            lease.confirmed
            and not lease.dropped
            and now < lease.deadline
            and now - lease.received <= START_WITHIN
            for lease in leases
        ]
        for lease in compress(leases, may):
            lease.started = now
        self.watch(leases, now)
        return may

    def watch(self, leases: Iterable[Lease], now: float) -> None:
        """Lowers `next_check` to the earliest timeout of these attempts, which start at `now`."""
        self._check_by(now + min(map(_timeout, leases), default=float("inf")))

    def _check_by(self, stop_time: float) -> None:
        self.next_check = min(self.next_check, stop_time)

    def sent(self, seq: int, keys: Sequence[Key], now: float) -> None:
        """Records a heartbeat for these leases. Call this just before the heartbeat is sent."""
        self._sent[seq] = (now, keys)
        while len(self._sent) > _HEARTBEATS_KEPT:
            del self._sent[next(iter(self._sent))]

    def acknowledged(self, seq: int) -> None:
        """Renews the leases in an acknowledged heartbeat, counting from when it was sent.

        A lease that `expired` reported as lost has left the table, so it is not revived.
        """
        found = self._sent.pop(seq, None)
        if found is None:
            return
        sent, keys = found
        self.proven(sent)
        for key in keys:
            self._renew(key, sent)

    def proven(self, sent: float) -> None:
        """Records proof that the session's node was still the leader at time `sent`.

        `sent` is when the worker sent a request that the node answered only after a majority had
        confirmed its leadership.
        """
        self._proven = max(self._proven, sent)

    def confirm(self, leases: Iterable[Lease], now: float) -> bool:
        """Marks the leases named in the leader's Confirmed frame as confirmed, so they may start.

        The frame does not prove that its sender is still the leader. The leases' deadlines
        therefore count from the last time that was proven (see `proven`). That is safe because any
        new leader was elected after that time, and gives each lease its full duration.

        Returns:
            False if the proof is too old for some leases. A heartbeat must then confirm those.
        """
        duration, deadline, recent, complete = None, 0.0, False, True
        for lease in leases:
            if lease.duration != duration:
                duration = lease.duration
                deadline = _deadline(self._proven, duration)
                recent = now - self._proven <= duration * PROOF_AGE_MAX
                complete &= recent
                self._check_by(deadline)
            if recent and not lease.confirmed:
                lease.deadline, lease.confirmed = deadline, True
        return complete

    def kept(self, key: Key, duration: float, hello_sent: float) -> None:
        """Renews a lease that the leader kept after a reconnect, counting from `hello_sent`."""
        lease = self._leases.get(key)
        if lease is not None:
            lease.duration = duration
            self._renew(key, hello_sent)

    def new_stream(self) -> None:
        """Forgets the previous stream's heartbeats, which will never be acknowledged."""
        self._sent.clear()
        self._proven = float("-inf")

    def expired(self, now: float) -> list[tuple[Lease, End]]:
        """Returns the leases whose attempts must stop, with the reason. Each is returned once.

        A lease past its deadline is removed from the table. A lease whose attempt timed out stays
        until its report has reached the leader.
        """
        ended: list[tuple[Lease, End]] = []
        if now < self.next_check:
            return ended
        for lease in list(self._leases.values()):
            if lease.finished:
                continue  # the leader decides whether its report is too late
            if now >= lease.deadline:
                ended.append((lease, End.LEASE_LOST))
                self.drop(lease.key)
            elif now >= lease.stop_time:
                ended.append((lease, End.TIMED_OUT))
                lease.timeout = float("inf")
        self.next_check = self.next_stop() or float("inf")
        return ended

    def next_stop(self) -> float | None:
        """Returns the earliest time at which an attempt must stop, or None without leases."""
        return min((lease.stop_time for lease in self._leases.values()), default=None)

    def drop(self, *keys: Key) -> None:
        """Removes leases that were lost, or whose reports the leader has acknowledged."""
        for key in keys:
            lease = self._leases.pop(key, None)
            if lease is None:
                continue
            lease.dropped = True
            if self._newest.get(key[0]) is lease:
                del self._newest[key[0]]

    def _renew(self, key: Key, sent: float) -> None:
        lease = self._leases.get(key)
        if lease is None:
            return
        deadline = _deadline(sent, lease.duration)
        # An unconfirmed lease has only a provisional deadline, so replace that even with an earlier
        # one. After that, a deadline only moves later.
        if not lease.confirmed or deadline > lease.deadline:
            lease.deadline = deadline
            self._check_by(deadline)
        lease.confirmed = True


def _deadline(renewed: float, duration: float) -> float:
    return renewed + duration - min(MARGIN_MAX, duration * 0.1)
