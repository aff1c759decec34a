"""The only module that reads the host's clocks.

It provides cluster time (UTC milliseconds that never go back; see cluster_time.py) and elapsed time
on this host, including suspension. core/ must not use it, because there time comes from the log.
"""

import time
from typing import Protocol

from tocsin._platform.clock import boottime_ns
from tocsin_node.clock.cluster_time import ClusterTime, Majority, Sample, Source

MAX_SKEW_MS = 1_000


class Clock(Protocol):
    """A host's wall clock and monotonic clock. Tests substitute one that they control."""

    def wall_ms(self) -> int:
        """The host's UTC time in milliseconds. It may step in either direction."""

    def elapsed_ms(self) -> int:
        """Monotonic milliseconds from an arbitrary start, including time spent suspended."""


class HostClock:
    """The clock of the machine."""

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def elapsed_ms(self) -> int:
        return boottime_ns() // 1_000_000


class ClusterClock:
    """This node's view of cluster time: a `ClusterTime` that is fed from the host's clocks.

    While the log's time is provisional, a leader continues it on the monotonic clock, even if it
    has found a base. The step to that base is a log entry; see core/rules/recovery/provisional.py.
    Time is provisional while it is unknown, and while a jump of the wall clocks is unconfirmed.

    Args:
        node_id, members, max_skew_ms, follows_jumps: see ClusterTime.
    """

    def __init__(
        self,
        host: Clock,
        *,
        node_id: str = "",
        members: int = 1,
        max_skew_ms: int = MAX_SKEW_MS,
        follows_jumps: bool = False,
    ) -> None:
        self.host = host
        self.max_skew_ms = max_skew_ms
        self._time = ClusterTime(
            node_id=node_id, members=members, max_skew_ms=max_skew_ms, follows_jumps=follows_jumps
        )
        self._provisional_offset_ms: int | None = None  # provisional minus monotonic time
        self._provisional_stamp_ms = 0  # the newest in the log

    # Queries.

    def now_ms(self) -> int:
        """Cluster time in UTC milliseconds; a leader's never goes back."""
        at_ms = self.host.elapsed_ms()
        if self._provisional_offset_ms is not None and self._time.leads:
            return at_ms + self._provisional_offset_ms
        # This is called for many jobs in a row, so read the wall clock only when necessary.
        now_ms = self._time.fast_now(at_ms)
        return self._time.now(at_ms, self.host.wall_ms()) if now_ms is None else now_ms

    def elapsed_ms(self) -> int:
        return self.host.elapsed_ms()

    def wall_ms(self) -> int:
        """This host's own UTC time. Use `now_ms` for decisions."""
        return self.host.wall_ms()

    @property
    def is_known(self) -> bool:
        """False on a leader that has no time base, or has not yet logged the step to it."""
        if self._provisional_offset_ms is not None:
            return self._time.has_logged_jump or not self._time.leads
        return self._time.is_known

    def agreed_ms(self) -> int | None:
        """The time by a leader's base, which it first tries to find; None without an agreed one."""
        time_ms = self._time.heartbeat(*self._read())
        return None if self._time.source is Source.UNCONFIRMED else time_ms

    @property
    def awaits_confirmation(self) -> bool:
        """Whether this leader's time, or the log's, has yet to settle a jump of the wall clocks."""
        self._time.now(*self._read())
        return self._time.source is Source.UNCONFIRMED or self._time.has_logged_jump

    @property
    def source(self) -> Source:
        """Where a leader's time base came from."""
        return self._time.source

    @property
    def trusted_node(self) -> str:
        return self._time.trusted_node

    @property
    def stepped_ms(self) -> int:
        """The total by which cluster time has been stepped forward while this node led."""
        return self._time.stepped_ms

    def majority(self) -> Majority | None:
        return self._time.majority(*self._read())

    def ahead_ms(self) -> int:
        """By how much cluster time is ahead of the majority, or 0."""
        return self._time.ahead_ms(*self._read())

    def delay_end_ms(self, delay_ms: int) -> int:
        """When a delay that starts now ends, if a step of cluster time would shorten it; else 0.

        This is for steps that do not end provisional time: any below schema 11, and the correction
        of a known time that is being confirmed.
        """
        if self._provisional_offset_ms is not None:
            return 0
        start_ms = self._time.step_target_ms(*self._read()) if delay_ms else None
        return 0 if start_ms is None else start_ms + delay_ms

    def likely_now_ms(self) -> int:
        """A leader's best guess of the true time, which cluster time can be far behind."""
        if (target_ms := self._time.step_target_ms(*self._read())) is not None:
            return target_ms
        return self._time.now(*self._read())

    def skew_ms(self, node_id: str) -> int | None:
        """A member's wall time minus cluster time; None if it is not known."""
        return self._time.skew_ms(node_id, *self._read())

    def is_outlier(self, node_id: str, *, claims_ms: int | None = None) -> bool:
        """Whether a member's wall clock disagrees with an agreeing majority."""
        return self._time.is_outlier(node_id, *self._read(), claims_ms=claims_ms)

    # Inputs from the log, the peers and elections.

    def set_voters(self, node_ids: tuple[str, ...]) -> None:
        self._time.set_voters(node_ids)

    def observe(self, stamp_ms: int, *, is_provisional: bool = False, source: str = "") -> None:
        """Records an entry's timestamp, so that cluster time never goes back before it.

        Args:
            source: the source of cluster time that the log names.
        """
        self._time.observe(stamp_ms)
        self._time.has_logged_jump = source == Source.UNCONFIRMED
        if not is_provisional:
            self._provisional_offset_ms = None
            return
        # The entry was written before now, so this offset never makes time run fast.
        offset_ms = stamp_ms - self.host.elapsed_ms()
        # Another leader's time may lag behind this node's. The waits that it set count from there.
        is_from_other = not self._time.leads and stamp_ms != self._provisional_stamp_ms
        known_ms = self._provisional_offset_ms
        if known_ms is None or is_from_other or offset_ms > known_ms:
            self._provisional_offset_ms = offset_ms
        self._provisional_stamp_ms = stamp_ms
        if known_ms is None:
            self._catch_up()

    def heartbeat_ms(self) -> int | None:
        """The cluster time that this leader sends in heartbeats; None without a time base."""
        at_ms = self.host.elapsed_ms()
        # This is called for every append message, so avoid reading the wall clock.
        now_ms = self._time.fast_now(at_ms)
        return self._time.heartbeat(at_ms, self.host.wall_ms()) if now_ms is None else now_ms

    def heard(self, cluster_ms: int) -> None:
        """Records the cluster time from a leader's heartbeat."""
        self._time.heard(cluster_ms, self.host.elapsed_ms())

    def estimate_ms(self) -> int | None:
        """As ClusterTime.estimate."""
        return self._time.estimate(*self._read())

    def inherit(self, cluster_ms: int) -> None:
        """As ClusterTime.inherit."""
        self._time.inherit(cluster_ms, self.host.elapsed_ms())

    def measured(self, node_id: str, *, wall_ms: int, round_trip_ms: int) -> None:
        """Records a member's wall time from a clock ping that has just returned."""
        at_ms = self.host.elapsed_ms()
        offset_ms = wall_ms + round_trip_ms // 2 - at_ms
        self._time.measured(node_id, Sample(offset_ms, (round_trip_ms + 1) // 2, at_ms))

    def lead(self) -> Source:
        """Starts keeping time as the leader. Returns the source of the time base."""
        source = self._time.lead(*self._read())
        self._catch_up()
        return source

    def follow(self) -> None:
        """This node does not lead any more."""
        self._time.follow(*self._read())

    def trust(self, node_id: str) -> int:
        """As ClusterTime.trust."""
        return self._time.trust(node_id, *self._read())

    def _catch_up(self) -> None:
        """Keeps schedules punctual during a jump, although the log's newest entry may be old."""
        known_ms = self._provisional_offset_ms
        if known_ms is None or not self._time.leads:
            return
        at_ms, wall_ms = self._read()
        now_ms = self._time.now(at_ms, wall_ms)
        if self._time.source is Source.UNCONFIRMED:
            self._provisional_offset_ms = max(known_ms, now_ms - at_ms)

    def _read(self) -> tuple[int, int]:
        return self.host.elapsed_ms(), self.host.wall_ms()


class SharedClock(ClusterClock):
    """Cluster time for nodes in one process. It is the time of their shared wall clock.

    A test advances that clock, so it may stand still while elapsed time passes.
    """

    def __init__(self, host: Clock) -> None:
        super().__init__(host, follows_jumps=True)
        self._newest_stamp_ms = 0

    @property
    def stepped_ms(self) -> int:
        """Always 0, because a jump of the shared clock is intended and is not a correction."""
        return 0

    def now_ms(self) -> int:
        return max(self._newest_stamp_ms, self.host.wall_ms())

    def likely_now_ms(self) -> int:
        return self.now_ms()

    def observe(self, stamp_ms: int, *, is_provisional: bool = False, source: str = "") -> None:
        self._newest_stamp_ms = max(self._newest_stamp_ms, stamp_ms)
