"""Cluster time: the time that the nodes agree on. Clock readings are passed in as arguments.

A leader does not trust its own wall clock. Cluster time advances with the leader's monotonic clock
from a base. In order of preference, the base is the previous leader's last heartbeat plus the time
since it arrived, the wall time that a majority agrees on within `max_skew_ms`, or the wall time of
a node that an operator trusts. Without a base, this time stands still, and clocks.py may supply a
provisional one.

While a majority agrees, its wall time (the lower median) corrects cluster time:

    behind by up to max_skew_ms   speeds up by a tenth of the error per second, and by at most 10 %
    behind by more                speeds up, then steps forward once new measurements have
                                  confirmed the error for 2 s; jobs fire late, never early
    behind by a day or more       continues uncorrected, until an operator confirms the jump
    ahead by up to max_skew_ms    slows down in the same way
    ahead by more                 stands still until the majority has caught up

So cluster time never goes back, and one wall clock that is wrong by hours has no effect. It is
never more than `max_skew_ms` ahead of an agreeing majority, unless the log already holds later
timestamps. A sole member is its own majority, and needs no new measurements.

Because a step cannot be undone, a wrong date would run future work and then stop every schedule
until that date. A jump is therefore judged against the monotonic clock. A suspension moves both
clocks, and a cluster that restarts has nothing to compare with, so neither is a jump. The log
records an unconfirmed jump, so that a restart does not confirm it.

Instants are integer milliseconds. `at_ms` is on this node's monotonic clock, which includes
suspension, and all others are UTC. An offset is wall time minus monotonic time.
"""

import enum
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from operator import sub
from statistics import median_high

# How long a measurement, or a majority based on it, stays valid.
FRESH_MS = 10_000
# Maximum age of a heartbeat that is used as a base. At 200 ppm, clocks drift 0.72 s in this time.
HEARTBEAT_AGE_MS_MAX = 60 * 60 * 1_000
# The error is measured every ADJUST_MS, and slewed out over HORIZON_MS at a limited rate.
ADJUST_MS = 100
HORIZON_MS = 10_000
SLEW_PERMILLE_MAX = 100
# Slewing stops this long after the last adjustment, so that an idle leader does not overcorrect.
SLEW_MS_MAX = 1_000
# How long a majority must say that cluster time is behind before it is set forward.
CONFIRM_MS = 2_000
# The shortest step that needs an operator. It is just under a day, so that drift cannot let a date
# pass that is wrong by exactly one.
JUMP_MS = (24 * 60 - 1) * 60 * 1_000


class Source(enum.StrEnum):
    """Where the base of a leader's cluster time came from."""

    NONE = "none"  # nothing fires
    CONTINUED = "continued"  # from the previous leader's last heartbeat
    MAJORITY = "majority"  # the wall time of a majority that agrees
    TRUSTED = "trusted"  # an operator said whose wall time is right
    UNCONFIRMED = "unconfirmed"  # continued from before a jump of the majority's wall clocks


@dataclass(frozen=True)
class Sample:
    """One measurement of a member's wall clock.

    Args:
        offset_ms: its wall time minus this node's monotonic time.
        error_ms: the uncertainty, which is half the round trip.
        at_ms: the monotonic time of the measurement.
    """

    offset_ms: int
    error_ms: int
    at_ms: int


@dataclass(frozen=True)
class Majority:
    """Members whose wall clocks agree, and the lower median of their offsets."""

    members: tuple[str, ...]
    offset_ms: int


class MajorityDisagrees(Exception):
    """`trust` is refused, because a majority of the wall clocks already agrees."""


class NotMeasured(Exception):
    """Nothing is known about the wall clock of that member."""


class ClusterTime:
    """One node's view of cluster time.

    Args:
        node_id: this node. Its wall clock counts like any other member's.
        members: how many members the cluster has, until `set_voters` is called.
        max_skew_ms: the largest difference at which wall clocks agree.
        follows_jumps: whether to follow a jump without an operator.
    """

    def __init__(
        self, *, node_id: str, members: int, max_skew_ms: int, follows_jumps: bool = False
    ) -> None:
        self.node_id = node_id
        self.source = Source.NONE
        self.trusted_node = ""  # with Source.TRUSTED
        self.stepped_ms = 0  # total of the forward steps while this node led
        self.has_logged_jump = False  # whether the log's source is Source.UNCONFIRMED
        self._follows_jumps = follows_jumps
        self._members = members
        self._voters: Collection[str] | None = None
        self._max_skew_ms = max_skew_ms
        self._samples: dict[str, Sample] = {}
        self._floor_ms = 0
        self._last_heartbeat: tuple[int, int] | None = None
        self._leads = False
        self._cached: tuple[int, int] | None = None  # (monotonic time, cluster time)
        self._base_us = 0
        self._base_at_ms = 0
        self._slew_permille = 0
        self._behind_since_ms: int | None = None
        self._cap: Sample | None = None  # upper bound on cluster time, while it is fresh

    # Inputs.

    def set_voters(self, node_ids: Collection[str]) -> None:
        """From now on, only these members' wall clocks count towards a majority."""
        self._members, self._voters = len(node_ids), node_ids

    def observe(self, stamp_ms: int) -> None:
        """Takes note of an entry's stamp: cluster time never goes back before it."""
        self._floor_ms = max(self._floor_ms, stamp_ms)

    def heard(self, cluster_ms: int, at_ms: int) -> None:
        """Takes note of a leader's heartbeat."""
        if not self._leads:
            self._last_heartbeat = (cluster_ms, at_ms)

    def inherit(self, cluster_ms: int, at_ms: int) -> None:
        """Takes a peer's `estimate`, if this node has had no heartbeat since it started."""
        if self._last_heartbeat is None:
            self.heard(cluster_ms, at_ms)

    def measured(self, node_id: str, sample: Sample) -> None:
        """Records a measurement of a peer's wall clock, unless it is too uncertain."""
        if sample.error_ms <= self._max_skew_ms // 2:
            self._samples[node_id] = sample

    def lead(self, at_ms: int, wall_ms: int) -> Source:
        """Starts keeping time as the leader, from the best available base."""
        self._leads = True
        self._cached = None
        self.source, self.trusted_node = Source.NONE, ""
        self._behind_since_ms, self._cap = None, None
        if self.has_logged_jump:
            self._await_confirmation(at_ms)
        elif (continued_ms := self._continued_ms(at_ms)) is not None:
            self._set_base(continued_ms, at_ms, Source.CONTINUED)
        self._adjust(at_ms, wall_ms)
        return self.source

    def follow(self, at_ms: int, wall_ms: int) -> None:
        """Stops leading, and keeps its last cluster time as if a heartbeat had brought it."""
        if self._leads and self.source is not Source.NONE:
            self._last_heartbeat = (self.now(at_ms, wall_ms), at_ms)
        self._leads = False
        self._cached = None

    def trust(self, node_id: str, at_ms: int, wall_ms: int) -> int:
        """Uses one member's wall time as the base. Returns the resulting cluster time.

        Raises:
            MajorityDisagrees: a majority agrees; it would be followed anyway.
            NotMeasured: there is no fresh measurement of that member.
        """
        majority = self.majority(at_ms, wall_ms)
        if majority is not None and not self._has_jumped(majority, at_ms):
            raise MajorityDisagrees(", ".join(majority.members))
        offset_ms = self._offsets(at_ms, wall_ms).get(node_id)
        if offset_ms is None:
            raise NotMeasured(node_id)
        self._set_base(offset_ms + at_ms, at_ms, Source.TRUSTED)
        self.trusted_node = node_id
        self._adjust(at_ms, wall_ms)  # If that clock has not jumped, it confirms nothing.
        return self.now(at_ms, wall_ms)

    # Queries.

    @property
    def leads(self) -> bool:
        return self._leads

    @property
    def is_known(self) -> bool:
        """False on a leader that has no base, whose cluster time stands still."""
        return self.source is not Source.NONE or not self._leads

    def now(self, at_ms: int, wall_ms: int) -> int:
        """Cluster time. On a follower it is only an estimate, and no decision depends on it.

        A leader without a base returns the newest timestamp in the log.
        """
        if not self._leads:
            pair = self._last_heartbeat
            reading_ms = wall_ms if pair is None else pair[0] + at_ms - pair[1]
            return max(self._floor_ms, reading_ms)
        if at_ms - self._base_at_ms >= ADJUST_MS or self.source is Source.NONE:
            self._adjust(at_ms, wall_ms)
        if self.source is not Source.NONE:
            self._floor_ms = max(self._floor_ms, self._reading_us(at_ms) // 1_000)
        return self._floor_ms

    def fast_now(self, at_ms: int) -> int | None:
        """The fast path of `now`, without the wall clock. None means that `now` is needed."""
        if self._cached is not None and self._cached[0] == at_ms:
            return max(self._cached[1], self._floor_ms)
        if not self._leads or self.source is Source.NONE:
            return None
        if at_ms - self._base_at_ms >= ADJUST_MS:
            return None
        self._floor_ms = now_ms = max(self._floor_ms, self._reading_us(at_ms) // 1_000)
        self._cached = (at_ms, now_ms)
        return now_ms

    def heartbeat(self, at_ms: int, wall_ms: int) -> int | None:
        """The cluster time that a leader sends to its followers; None without a base."""
        now_ms = self.now(at_ms, wall_ms)
        return now_ms if self._leads and self.source is not Source.NONE else None

    def estimate(self, at_ms: int, wall_ms: int) -> int | None:
        """Cluster time for a peer that has just started; None if it could not serve as a base."""
        return self.heartbeat(at_ms, wall_ms) if self._leads else self._continued_ms(at_ms)

    def skew_ms(self, node_id: str, at_ms: int, wall_ms: int) -> int | None:
        """A member's wall time minus cluster time; None if it is not known."""
        offset_ms = self._offsets(at_ms, wall_ms).get(node_id)
        return None if offset_ms is None else offset_ms + at_ms - self.now(at_ms, wall_ms)

    def ahead_ms(self, at_ms: int, wall_ms: int) -> int:
        """By how much cluster time is ahead of the majority, or 0."""
        majority = self.majority(at_ms, wall_ms)
        if majority is None:
            return 0
        return max(0, self.now(at_ms, wall_ms) - majority.offset_ms - at_ms)

    def step_target_ms(self, at_ms: int, wall_ms: int) -> int | None:
        """Estimates the true time while a leader's is unknown or over `max_skew_ms` behind.

        It is the upper median of the wall clocks, so that one slow clock cannot lower it.
        """
        self.now(at_ms, wall_ms)
        if not self._leads or (self.is_known and self._behind_since_ms is None):
            return None
        return median_high(self._offsets(at_ms, wall_ms).values()) + at_ms

    def is_outlier(
        self, node_id: str, at_ms: int, wall_ms: int, *, claims_ms: int | None = None
    ) -> bool:
        """Whether a member's wall clock disagrees with an agreeing majority that has not jumped.

        Args:
            claims_ms: the wall time that the member reports; used if there is no measurement.
        """
        majority = self.majority(at_ms, wall_ms)
        if majority is None or node_id in majority.members or self._has_jumped(majority, at_ms):
            return False
        offset_ms = self._offsets(at_ms, wall_ms).get(node_id)
        if offset_ms is None:
            if claims_ms is None:
                return False
            # The report's transit time is unknown, so allow twice the skew.
            return abs(claims_ms - at_ms - majority.offset_ms) > 2 * self._max_skew_ms
        return abs(offset_ms - majority.offset_ms) > self._max_skew_ms

    def majority(self, at_ms: int, wall_ms: int) -> Majority | None:
        """The largest group of voters whose wall clocks agree; None unless it is a majority."""
        known = [(wall_ms - at_ms, self.node_id, 0)]
        for name, sample in self._samples.items():
            if at_ms - sample.at_ms <= FRESH_MS and name != self.node_id:
                known.append((sample.offset_ms, name, sample.error_ms))
        found = sorted([each for each in known if self._voters is None or each[1] in self._voters])
        if found and found[-1][0] - found[0][0] > self._max_skew_ms:
            groups = [
                [each for each in found if 0 <= each[0] - lowest <= self._max_skew_ms]
                for lowest, _, _ in found
            ]
            found = max(groups, key=len)
        if 2 * len(found) <= self._members:
            return None
        # Take the lower median of each measurement's lower bound, because cluster time should err
        # on the side of firing late.
        offsets, names, errors = zip(*found, strict=True)
        return Majority(names, sorted(map(sub, offsets, errors))[(len(found) - 1) // 2])

    # Internals.

    def _offsets(self, at_ms: int, wall_ms: int) -> dict[str, int]:
        return dict(self._known(at_ms), **{self.node_id: wall_ms - at_ms})

    def _known(self, at_ms: int) -> Iterator[tuple[str, int]]:
        for name, sample in self._samples.items():
            if at_ms - sample.at_ms <= FRESH_MS:
                yield name, sample.offset_ms

    def _continued_ms(self, at_ms: int) -> int | None:
        """The last heartbeat plus the time since it arrived; None unless it is recent."""
        if self._last_heartbeat is None:
            return None
        cluster_ms, heard_ms = self._last_heartbeat
        age_ms = at_ms - heard_ms
        return cluster_ms + age_ms if age_ms <= HEARTBEAT_AGE_MS_MAX else None

    def _steady_ms(self, at_ms: int) -> int | None:
        """Cluster time as far as it is known without a wall clock; None after a full restart."""
        if self._leads and self.source is not Source.NONE:
            return max(self._floor_ms, self._reading_us(at_ms) // 1_000)
        if self._last_heartbeat is not None:
            cluster_ms, heard_ms = self._last_heartbeat
            return max(self._floor_ms, cluster_ms + at_ms - heard_ms)
        return self._floor_ms if self.has_logged_jump else None

    def _has_jumped(self, majority: Majority, at_ms: int) -> bool:
        steady_ms = self._steady_ms(at_ms)
        if steady_ms is None or self._follows_jumps:
            return False
        return majority.offset_ms + at_ms - steady_ms >= JUMP_MS

    def _await_confirmation(self, at_ms: int) -> None:
        """Continues cluster time without the wall clocks."""
        steady_ms = self._steady_ms(at_ms)
        assert steady_ms is not None, "a jump was found without a time to compare with"
        self._set_base(steady_ms, at_ms, Source.UNCONFIRMED)
        self.trusted_node = ""
        self._cap = None

    def _set_base(self, time_ms: int, at_ms: int, source: Source) -> None:
        self._base_us, self._base_at_ms = time_ms * 1_000, at_ms
        self._slew_permille, self._behind_since_ms = 0, None
        self._cached = None
        self.source = source

    def _reading_us(self, at_ms: int) -> int:
        passed_ms = at_ms - self._base_at_ms
        # Parts per thousand times milliseconds gives microseconds.
        slewed_us = self._slew_permille * min(passed_ms, SLEW_MS_MAX)
        reading_us = self._base_us + passed_ms * 1_000 + slewed_us
        cap = self._cap
        if cap is not None and at_ms - cap.at_ms <= FRESH_MS:
            reading_us = min(reading_us, (cap.offset_ms + at_ms) * 1_000)
        return reading_us

    def _adjust(self, at_ms: int, wall_ms: int) -> None:
        """Rebases cluster time at this instant, and slews or steps it towards the majority."""
        majority = self.majority(at_ms, wall_ms)
        if majority is not None and self._has_jumped(majority, at_ms):
            self._await_confirmation(at_ms)
            return
        if self.source is Source.NONE:
            if majority is None:
                return
            self._set_base(majority.offset_ms + at_ms, at_ms, Source.MAJORITY)
        if majority is None:
            self._base_us, self._base_at_ms = self._reading_us(at_ms), at_ms
            self._slew_permille, self._behind_since_ms, self._cap = 0, None, None
            return
        self._cap = Sample(majority.offset_ms + self._max_skew_ms, 0, at_ms)
        self._base_us, self._base_at_ms = self._reading_us(at_ms), at_ms
        error_ms = majority.offset_ms + at_ms - self._base_us // 1_000
        # A jump that was corrected ends once cluster time has no step left to take.
        source = Source.MAJORITY if self.source is Source.UNCONFIRMED else self.source
        if error_ms <= self._max_skew_ms:
            self.source, self._behind_since_ms = source, None
        elif self._is_confirmed(majority, at_ms):
            # Time that the log's timestamps have already reached does not count as a step.
            self.stepped_ms += max(0, error_ms - max(0, self._floor_ms - self._base_us // 1_000))
            self._set_base(majority.offset_ms + at_ms, at_ms, source)
            return
        slew = error_ms * 1_000 // HORIZON_MS
        self._slew_permille = max(-SLEW_PERMILLE_MAX, min(SLEW_PERMILLE_MAX, slew))

    def _is_confirmed(self, majority: Majority, at_ms: int) -> bool:
        if self._members == 1:
            return True
        if self._behind_since_ms is None:
            self._behind_since_ms = at_ms
        since_ms = self._behind_since_ms
        return at_ms - since_ms >= CONFIRM_MS and all(
            self._samples[name].at_ms > since_ms
            for name in majority.members
            if name != self.node_id
        )
