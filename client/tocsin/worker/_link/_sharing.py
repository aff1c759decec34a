"""Divides a worker's free slots among shards as credit: the number of runs each may assign.

While no shard has a backlog (ready runs for this worker), the credit is spread evenly, so that a
new run starts at once. Shards with a backlog take turns. During its short turn, a shard gets every
slot that becomes free, which keeps frames as large as they are with one shard. This module reads no
clock.
"""

import itertools
import math
from dataclasses import dataclass

# The following durations are in seconds.
TURN = 0.1  # the length of a shard's turn, during which it gets every slot that becomes free
# When one shard reports a backlog (ready runs for this worker), the shards without one keep the
# slots offered to them for this long. They may have just sent assignments for those slots.
GRACE = 0.05
PATIENCE = 0.5  # how long a shard with ready runs may leave the slots offered to it unused
PATIENCE_MAX = 4.0  # the limit to which PATIENCE grows for a shard whose assignments arrive late
# How long the free slots may stay unevenly divided among the shards while none has ready runs.
UNEVEN_MAX = 0.25


@dataclass(slots=True, eq=False)
class Share:
    """One shard's part of the free slots.

    Attributes:
        credit: how many more runs the shard may assign to this worker.
        backlog_since: when the shard reported ready runs for this worker. None if it has none.
        late: the shard was too slow to use its credit or to confirm an assignment, and has assigned
            nothing since. It is offered one slot at a time.
        silent: the shard has sent no frame since it was marked `late`. It gets no credit.
    """

    credit: int = 0
    backlog_since: float | None = None
    turn: int = 0  # the shard with the lowest value is served next
    offered: float = 0.0  # when the shard was offered its current credit
    used: bool = False  # whether the shard has assigned a run since `offered`
    patience: float = PATIENCE
    late: bool = False
    silent: bool = False


class Sharing:
    """Divides a worker's free slots among its connected shards. Call `balance` after any change.

    Args:
        seed: chooses which shards get the extra slots when the slots do not divide evenly, so that
            not all workers favour the same shards.

    Attributes:
        next_time: when to call `balance` again, even if nothing changes.
    """

    def __init__(self, seed: int) -> None:
        self.shares: dict[int, Share] = {}
        self.next_time = math.inf
        self._seed = seed
        self._turns = itertools.count(1)
        self._current: Share | None = None  # the shard that currently gets the freed slots
        self._turn_end = 0.0
        self._uneven_since: float | None = None

    def join(self, shard: int) -> Share:
        share = self.shares[shard] = Share()
        return share

    def leave(self, shard: int) -> None:
        if (share := self.shares.pop(shard, None)) is not None:
            share.credit = 0

    def reported(self, share: Share, now: float, *, backlog: bool) -> None:
        if not backlog:
            share.backlog_since, share.late = None, False
        elif share.backlog_since is None:
            share.backlog_since = share.offered = now
            share.used = share.late = False

    def assigned(self, share: Share, count: int, now: float) -> None:
        """Records that a shard has assigned `count` runs, and deducts them from its credit.

        The credit may already have been withdrawn, if the assignments arrive late.
        """
        if share.late and not share.credit:
            share.patience = min(1.5 * share.patience, PATIENCE_MAX)
        elif share.credit and (share.backlog_since is None or now - share.offered < PATIENCE):
            share.patience = PATIENCE
        if share.credit:
            share.turn = next(self._turns)
        share.credit = max(0, share.credit - count)
        share.used, share.late = True, False

    def overdue(self, share: Share) -> None:
        """Withdraws the slots offered to a shard that is slow to respond and may be frozen."""
        share.credit, share.turn = 0, next(self._turns)
        share.late = share.silent = True

    def may_prefetch(self, share: Share, now: float) -> bool:
        """Whether it is a shard's turn. Its prefetched runs would otherwise starve the others."""
        if share is self._current and now < self._turn_end:
            return True
        return [each for each in self.shares.values() if each.backlog_since is not None] == [share]

    def balance(self, free: int, now: float, portion: int = 1) -> None:
        """Redistributes credit among the shards, so that the total is at most `free`.

        Args:
            free: how many more runs the worker can accept.
            portion: while any shard has ready runs, slots are offered only once at least this many
                are unallocated.
        """
        self.next_time = math.inf
        busy: list[Share] = []
        idle: list[Share] = []
        since = math.inf
        for share in self.shares.values():
            if share.backlog_since is not None and share.credit:
                self._expire(share, now)
            if share.silent:
                continue
            if share.backlog_since is None:
                idle.append(share)
            else:
                busy.append(share)
                since = min(since, share.backlog_since)
        if busy and self._has_come(since + GRACE, now):
            for share in idle:
                share.credit = 0
        spare = max(0, free) - sum(share.credit for share in self.shares.values())
        if spare < 0:
            for share in idle + sorted(busy, key=lambda each: -each.turn):
                taken = min(share.credit, -spare)
                share.credit -= taken
                spare += taken
        if busy:
            self._uneven_since = None
            self._take_turns(busy, spare if spare >= portion else 0, now)
        elif idle:
            self._spread(idle, max(0, free), spare, now)

    def _has_come(self, time: float, now: float) -> bool:
        if time > now:
            self.next_time = min(self.next_time, time)
        return time <= now

    def _expire(self, share: Share, now: float) -> None:
        if self._has_come(share.offered + share.patience, now):
            if share.used:
                share.credit = 0
            else:
                self.overdue(share)

    def _take_turns(self, busy: list[Share], spare: int, now: float) -> None:
        def order(share: Share) -> tuple[bool, bool, int]:
            is_its_turn = share is self._current and now < self._turn_end and not share.late
            return not is_its_turn, share.credit > 0, share.turn

        for share in sorted(busy, key=order) if spare else ():
            if not share.credit:
                share.offered, share.used = now, False
                self._has_come(now + share.patience, now)
            if not share.late:
                share.credit += spare
                if share is not self._current or now >= self._turn_end:
                    self._current, self._turn_end = share, now + TURN
                return
            spare, share.credit = spare + share.credit - 1, 1
            if not spare:
                return

    def _spread(self, idle: list[Share], free: int, spare: int, now: float) -> None:
        even, extra = divmod(free, len(idle))
        targets = [even + ((at + self._seed) % len(idle) < extra) for at in range(len(idle))]
        is_uneven = False
        for share, target in zip(idle, targets, strict=True):
            given = max(0, min(spare, target - share.credit))
            share.credit += given
            spare -= given
            is_uneven |= 2 * share.credit < target
        if not is_uneven:
            self._uneven_since = None
            return
        if self._uneven_since is None:
            self._uneven_since = now
        if self._has_come(self._uneven_since + UNEVEN_MAX, now):
            self._uneven_since = None
            for share, target in zip(idle, targets, strict=True):
                share.credit = target
