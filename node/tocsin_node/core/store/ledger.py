"""The outcome of each nominal time of one job, as ranges, oldest first.

Consecutive times with the same outcome share a range. Most jobs only ever have one, so the newest
range is stored in the ledger's own fields. At most `RANGES_MAX` are kept, and the ledger is
complete for the times after its floor.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence

import msgspec
from msgspec.structs import astuple

from tocsin_node.core.model import Outcome, Range, Span

EXCLUDED = "excluded"  # the reason of a time that a calendar excludes
BACKLOG = "backlog"  # the reason of a time that was waiting for room when its schedule changed
HANDLED = (
    "handled"  # the reason of a time that was done before a restore; see rules/recovery/handled.py
)
RANGES_MAX = 1_000  # per job; about 300 bytes each
# `Ledger.epoch` has this value if several jobs may share the ledger. Copy such a ledger before
# writing to it.
SHARED = -1
# The most past versions of a job for which the ledger keeps a `Span`. The nominal times of older
# versions cannot be recomputed.
SPANS_MAX = 100


What = tuple[Outcome, str, str, int]  # outcome, run, reason and version of a range
_NOTHING: What = (Outcome.RUN, "", "", 0)


class Ledger(msgspec.Struct, gc=False, eq=False):
    """One job's ledger.

    If `count` > 0, the fields from `from_ms` to `version` hold the newest `Range`.
    """

    floor_ms: int  # every nominal time after this one is recorded
    # The times that each past version of the job decided; oldest first, contiguous.
    spans: tuple[Span, ...] = ()
    # The value of `State.captures` (the number of snapshots begun) when this object was created. If
    # they differ, a snapshot may still be reading the ledger, so copy it before writing.
    epoch: int = 0
    older: tuple[Range, ...] | list[Range] = ()  # all ranges but the newest, oldest first
    from_ms: int = 0
    to_ms: int = 0
    count: int = 0
    index: int = 0
    outcome: Outcome = Outcome.RUN
    run: str = ""
    reason: str = ""
    version: int = 0

    @property
    def ranges(self) -> tuple[Range, ...]:
        """All ranges, oldest first."""
        return (*self.older, self._newest()) if self.count else ()

    def range_at(self, time_ms: int) -> Range | None:
        """The range that contains an instant."""
        if self.count and self.from_ms <= time_ms <= self.to_ms:
            return self._newest()
        at = bisect_left(self.older, time_ms, key=lambda kept: kept.to_ms)
        if at < len(self.older) and self.older[at].from_ms <= time_ms:
            return self.older[at]
        return None

    def ranges_after(self, time_ms: int, most: int) -> list[Range]:
        """The first ranges that end after an instant."""
        at = bisect_left(self.older, time_ms + 1, key=lambda kept: kept.to_ms)
        return [*self.older[at : at + most], self._newest()][:most] if self.to_ms > time_ms else []

    def versions(self) -> list[int]:
        """The version of each range and each span."""
        return [each.version for each in self.ranges] + [each.version for each in self.spans]

    def copy(self, epoch: int) -> Ledger:
        """A writable copy."""
        older = list(self.older) if self.older else ()
        return msgspec.structs.replace(self, epoch=epoch, older=older)

    def fill(self, ranges: Iterable[Range]) -> None:
        """Replaces all ranges."""
        kept = list(ranges)
        newest = kept.pop() if kept else Range(0, 0, 0, *_NOTHING, 0)
        self.older = kept or ()
        self.from_ms, self.to_ms, self.count = newest.from_ms, newest.to_ms, newest.count
        self.index = newest.index
        self.outcome, self.run, self.reason, self.version = _what(newest)

    def stays_one_range(self, what: What) -> bool:
        """Whether the ledger would consist of one range after `add` is called with `what`."""
        if self.older:
            return False
        return not self.count or (self.outcome, self.run, self.reason, self.version) == what

    def add(
        self, from_ms: int, to_ms: int, count: int, index: int, what: What, *, apart: bool = False
    ) -> None:
        """Appends a range. Unless `apart`, it extends the newest one if the outcome is the same."""
        if self.count and not apart and (self.outcome, self.run, self.reason, self.version) == what:
            self.to_ms = to_ms
            self.count += count
            self.index = index
            return
        if self.count:
            if not isinstance(self.older, list):
                self.older = list(self.older)
            self.older.append(self._newest())
        self.from_ms, self.to_ms, self.count = from_ms, to_ms, count
        self.index = index
        self.outcome, self.run, self.reason, self.version = what

    def rewrite(
        self, run: str, from_ms: int, to_ms: int, change: Callable[[Range], Range]
    ) -> list[Range]:
        """Changes the ranges of one run within an interval, and merges equal neighbours.

        Returns:
            The ranges that were merged into others.
        """
        ranges = list(self.ranges)
        gone: list[Range] = []
        at = bisect_left(ranges, from_ms, key=lambda kept: kept.to_ms)
        while at < len(ranges) and ranges[at].from_ms <= to_ms:
            if ranges[at].run == run:
                ranges[at] = change(ranges[at])
            if not _merge_left(ranges, at, gone):
                at += 1
        _merge_left(ranges, at, gone)
        self.fill(ranges)
        return gone

    def divide(self, old: Range, parts: Sequence[Range]) -> list[Range]:
        """Replaces a range with its parts, and merges equal neighbours.

        Returns:
            The ranges that were merged into others.
        """
        ranges = list(self.ranges)
        at = ranges.index(old)
        ranges[at : at + 1] = parts
        gone: list[Range] = []
        for place in range(at + len(parts), at - 1, -1):
            if place < len(ranges):
                _merge_left(ranges, place, gone)
        self.fill(ranges)
        return gone

    def forget(self, before_ms: int, index: int) -> list[Range]:
        """Drops and returns the oldest ranges that ended before `before_ms` or exceed `RANGES_MAX`.

        `floor_ms` moves to the end of the last dropped range. The newest range is always kept.

        Args:
            index: the current log index. Ranges that this entry wrote are not dropped for their
                age.
        """
        first = max(0, len(self.older) + 1 - RANGES_MAX)
        while first < len(self.older) and (
            self.older[first].to_ms < before_ms and self.older[first].index != index
        ):
            first += 1
        if not first:
            return []
        dropped = list(self.older[:first])
        self.older = list(self.older[first:]) or ()
        self.floor_ms = dropped[-1].to_ms
        return dropped

    def forget_spans(self) -> tuple[Span, ...]:
        """Drops and returns the oldest `spans` that end by `floor_ms` or exceed `SPANS_MAX`."""
        first = max(0, len(self.spans) - SPANS_MAX)
        while first < len(self.spans) and self.spans[first].until_ms <= self.floor_ms:
            first += 1
        dropped, self.spans = self.spans[:first], self.spans[first:]
        return dropped

    def _newest(self) -> Range:
        return Range(
            self.from_ms,
            self.to_ms,
            self.count,
            self.outcome,
            self.run,
            self.reason,
            self.version,
            self.index,
        )


def shared_ledger(floor_ms: int, ranges: list[Range], spans: tuple[Span, ...]) -> Ledger:
    """Builds a ledger from its stored form. Several jobs may share it."""
    if not ranges:
        return Ledger(floor_ms, spans, SHARED)
    from_ms, to_ms, count, outcome, run, reason, version, index = astuple(ranges[-1])
    newest = from_ms, to_ms, count, index, outcome, run, reason, version
    return Ledger(floor_ms, spans, SHARED, ranges[:-1] or (), *newest)


def _merge_left(ranges: list[Range], at: int, gone: list[Range]) -> bool:
    if not 0 < at < len(ranges) or not _alike(ranges[at - 1], ranges[at]):
        return False
    gone.append(ranges[at])
    ranges[at - 1 : at + 1] = [_merged(ranges[at - 1], ranges[at])]
    return True


def _alike(last: Range, new: Range) -> bool:
    return _what(last) == _what(new)


def _what(one: Range) -> What:
    return one.outcome, one.run, one.reason, one.version


def _merged(left: Range, right: Range) -> Range:
    return msgspec.structs.replace(
        left,
        to_ms=right.to_ms,
        count=left.count + right.count,
        index=max(left.index, right.index),
    )
