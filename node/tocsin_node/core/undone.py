"""The records of undone work. rules/undone_work/ writes them, and planning/undone.py reads them.

The state machine cannot evaluate schedules. An entry for several times therefore keeps its period,
and counts the times in it that need no more work. It is finished when that count is complete.
"""

import enum
import hashlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated

import msgspec
from msgspec.structs import replace

from tocsin_node.core import payloads
from tocsin_node.core.compat import Since
from tocsin_node.core.model import (
    LISTING,
    CalendarSpec,
    Cause,
    DayRule,
    JobSpec,
    Overlap,
    Param,
    Period,
    Record,
    RunDate,
    RunState,
    Schedule,
    counts_as_triggered,
    periods,
    utc_name,
)
from tocsin_node.core.model.periods import single, span

# The leader counts consecutive times exactly up to this many. Skips share an entry up to here too.
TIMES_MAX = 1_000
# By built-in handler, the keys of the payload that a listing does not read.
_ONLY_FOR_PARTS = {"shell": ("command",), "http": ("method", "body")}


class Kind(enum.StrEnum):
    """Why work is undone."""

    FAILED = "failed"
    CANCELLED = "cancelled"
    SKIPPED = "skipped"  # skipped, missed or replaced by a policy
    TOLERATED = "tolerated"  # its run succeeded without some listed parts
    GAP = "gap"  # its job was deleted at the time
    OLDER = "older"  # stands for the entries beyond a job's bound
    # The reader computes rows of these kinds. No entry has them.
    STUCK = "stuck"
    RETRYING = "retrying"
    FAILING = "failing"  # the failed parts of a run whose other parts have yet to end
    DROPPED = "dropped"
    RETRIED = "retried"
    HELD = "held"  # a waiting run that cannot take its job's definition
    REMOVED = "removed"  # a waiting run of a retired job, which nothing will start


class Policy(Record, frozen=True):
    """What has cancelled a run: a start deadline, or else `overlap: cancel_running`."""

    start_deadline_ms: int | None = None

    def is_kept_by(self, spec: JobSpec) -> bool:
        """Whether a definition would have cancelled the run too."""
        if self.start_deadline_ms is None:
            return spec.overlap is Overlap.CANCEL_RUNNING
        if spec.start_deadline_ms is None:
            return False
        return spec.start_deadline_ms <= self.start_deadline_ms


class Entry(Record, frozen=True):
    """The undone work of one run, or of consecutive times that had none."""

    kind: Kind
    # None for a run without a scheduled time. For OLDER, `count` is the number of entries.
    period: Period | None
    time_ms: int  # when it entered, or last failed
    reason: str = ""
    run: str = ""  # empty for a gap, and for times that a backfill runs under their plain names
    uid: int = 0  # the job's uid in that run's idempotency keys
    cause: Cause | None = None
    hand_retry_count: int = 0
    upstream: str = ""  # for a run that `after` started, the run whose end started it
    key: str = ""  # of a triggered run
    parts: str = ""  # the unfinished parts or hosts, separated by spaces
    part_count: int = 0  # how many there are, even after their names are erased
    done_count: int = 0  # the run's other parts. If 0, running all of it repeats no success.
    success_count: int = 0  # how many of those succeeded. The rest were dismissed.
    split: str = ""  # see `split_of`
    quiet: bool = False  # it is shown, but needs no attention
    latest_only: bool = False  # a success for a later time settles it
    settled: tuple[Period, ...] = ()  # the times in `period` that need no more work, sorted
    is_exact: bool = True  # otherwise `period.count` is a lower bound
    created: tuple[str, ...] = ()  # for a gap, some jobs that the deleting deploy created
    listed_by: str = ""  # see `listing_of`; empty if it is not known
    upstream_end: RunState | None = None  # as in `Origin`
    is_closed: bool = False  # a later skipped time was not listed, so no other may join it
    # What has cancelled a triggered run. The entry is hidden while its job keeps that policy.
    policy: Policy | None = None
    # The due time and position that placed an `in_order` run in its line; see store/lines.py.
    place: Annotated[tuple[int, int] | None, Since(13)] = None
    blamed: Annotated[str | None, Since(13)] = None  # the part that `reason` is about, if recorded
    # For times without a run, the version of their `Source`; 0 while the job has that schedule.
    version: Annotated[int, Since(13)] = 0
    # Later times whose entries differed only in the time, sorted; see undone_work/folding.py.
    repeats: Annotated[tuple[int, ...], Since(13)] = ()
    # As in `Origin`, but without their time, which is that of `period`. So entries can be folded.
    upstream_dates: Annotated[tuple[RunDate, ...], Since(13)] = ()
    # Its times are not in the ledger, as a bad schedule lacked them; see planning/displaced.py.
    is_displaced: Annotated[bool, Since(13)] = False
    # Its run was never created, so the entry has all its input; see planning/missed_followers.py.
    is_missed_follower: Annotated[bool, Since(13)] = False
    position_high: Annotated[int, Since(14)] = 0  # of `place`, as in `Origin`
    # Set if the days of its times do not follow from its job's definition; see store/kept_days.py.
    day_rule: Annotated[DayRule | None, Since(14)] = None
    # For a gap: only a run that followed the same upstream job settles its time.
    has_own_series: Annotated[bool, Since(14)] = False
    # Set with `is_missed_follower` if the upstream run had yet to succeed when this was listed.
    is_detached: Annotated[bool, Since(14)] = False
    work_id: Annotated[str, Since(14)] = ""  # as in `Origin`
    snooze_token: Annotated[int, Since(14)] = 0  # as in `Origin`; of a folded entry, the highest

    @property
    def is_triggered(self) -> bool:
        return counts_as_triggered(self.cause, self.period)

    @property
    def is_count(self) -> bool:
        return self.kind is Kind.OLDER

    @property
    def lacks_run(self) -> bool:
        """Whether it stands for skipped times or a gap."""
        return not (self.run or self.is_count)

    @property
    def part_names(self) -> tuple[str, ...]:
        return tuple(self.parts.split())

    @property
    def lacks_names(self) -> bool:
        return self.part_count > 0 and not self.parts

    @property
    def upstream_job(self) -> str:
        return self.upstream.rpartition("/")[0]

    @property
    def open_count(self) -> int:
        """How many of its times are undone, at least."""
        if self.period is None:
            return 1
        return max(1, self.period.count - sum(each.count for each in self.settled))

    @property
    def weight(self) -> int:
        """How many entries it stands for."""
        return self.open_count if self.kind is Kind.OLDER else 1 + len(self.repeats)

    @property
    def bounds_ms(self) -> tuple[int, int]:
        """Its first and last scheduled time. Without any, when it entered."""
        if self.period is None:
            return self.time_ms, self.time_ms
        return self.period.from_ms, self.repeats[-1] if self.repeats else self.period.to_ms

    @property
    def place_ms(self) -> int:
        """What a job's entries are sorted by."""
        if self.kind is Kind.OLDER:
            return 0
        return self.time_ms if self.period is None else self.period.from_ms

    def is_hidden_by(self, spec: JobSpec) -> bool:
        return self.policy is not None and self.policy.is_kept_by(spec)

    def touches(self, period: Period) -> bool:
        """Whether its own period overlaps another."""
        return self.period is not None and overlaps(self.period, period)

    def has(self, time_ms: int) -> bool:
        """Whether one of the job's nominal times is among those that it leaves undone."""
        if self.period is None or self.kind is Kind.OLDER or not _has(self.period, time_ms):
            return False
        return not any(_has(each, time_ms) for each in self.settled)


class Source(Record, frozen=True):
    """What decided a job's times before an edit or a deletion, for the entries without a run."""

    version: int  # of the job
    schedules: tuple[Schedule, ...]
    anchor_time_ms: int
    calendars: tuple[CalendarSpec, ...]  # only those that skip times


class Undone(Record, frozen=True):
    """The entries of one job. A job without entries has no record."""

    job: str
    entries: tuple[Entry, ...]  # those with a `policy`, and then the others; each oldest first
    deleted_ms: int = 0  # when the job was deleted, if it has not returned
    sources: Annotated[tuple[Source, ...], Since(13)] = ()  # those that an entry names


class Remainder(Record, frozen=True):
    """What a dismissal leaves of an entry without a run. The leader has counted each piece."""

    period: Period
    pieces: tuple[Period, ...]


class LateSuccess(Record, frozen=True):
    """A run that succeeded while its job was retired, and so may have started no follower."""

    period: Period
    end_time_ms: int  # 0 if the run was evicted, and so may have ended before the retirement


class WriteOff(Record, frozen=True):
    """Who has dismissed some runs of a job, or else a period."""

    time_ms: int
    author: str  # empty without access control
    note: str
    runs: tuple[str, ...] = ()
    part: str = ""  # if only this part of each run was dismissed
    from_ms: int = 0  # 0 if the period has no start, and so also selects triggered runs
    to_ms: int = 0


def split_of(spec: JobSpec) -> str:
    """Identifies how a definition divides a run. Part names mean the same under an equal split."""
    fan_out = spec.fan_out
    if fan_out is None:
        return ""
    if fan_out.is_listed:
        return LISTING
    text = " ".join((str(fan_out.count), *fan_out.names))
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def listing_of(spec: JobSpec) -> str:
    """Identifies the settings on which a definition's list of parts can depend."""
    payload, ignored = spec.payload, _ONLY_FOR_PARTS.get(spec.handler)
    if ignored and (members := payloads.members(payload, msgspec.Raw)):
        payload = msgspec.json.encode({key: members[key] for key in members if key not in ignored})
    defaults = [(param.name, _default_of(param), param.today_zone) for param in spec.params]
    data = msgspec.json.encode([spec.handler, defaults]) + payload
    return hashlib.blake2b(data, digest_size=8).hexdigest()


def _default_of(param: Param) -> str | None:
    return "yesterday" if param.yesterday else param.default


def without(entry: Entry, done: Period) -> Entry | None:
    """Takes a run's times out of an entry that has a period. Returns None if none is left."""
    own = entry.period
    assert own is not None, f"{entry.run} has no scheduled time"
    if periods.includes(done, own):
        return None
    for piece in periods.divided(done):
        if (rest := _without_piece(entry, own, piece)) is None:
            return None
        entry = rest
    return entry


def _without_piece(entry: Entry, own: Period, done: Period) -> Entry | None:
    if done.is_merged and done.nominal_time_ms != own.nominal_time_ms:
        done = single(done.nominal_time_ms)  # Its span can include times that it was not for.
    if _contains(done, own):
        return None
    if done.is_merged or not _contains(own, done):
        done = single(done.nominal_time_ms)
    # An exact entry needs no such bound, because it ends when all its times are settled.
    is_full = not entry.is_exact and len(entry.settled) >= TIMES_MAX
    if is_full or not entry.has(done.nominal_time_ms):
        return entry
    if own.members and not periods.includes(own, done):
        return entry  # The time is in a gap of the entry's merged run, so it must not count.
    others = [each for each in entry.settled if not overlaps(each, done)]
    settled = tuple(sorted([*others, done], key=lambda each: each.from_ms))
    if entry.is_exact and sum(each.count for each in settled) >= own.count:
        return None
    return replace(entry, settled=settled)


def at_time(entry: Entry, time_ms: int) -> Entry:
    """The entry of a single time's run, as it would be for another time. It has no `repeats`."""
    assert entry.period is not None, f"{entry.run} has no scheduled time"
    old, new = utc_name(entry.period.nominal_time_ms), utc_name(time_ms)
    run, upstream = entry.run.replace(old, new), entry.upstream.replace(old, new)
    if entry.place is not None:
        due_ms, position = entry.place
        entry = replace(entry, place=(due_ms + time_ms - entry.period.nominal_time_ms, position))
    return replace(entry, period=single(time_ms), run=run, upstream=upstream, repeats=())


def unfolded(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Yields an entry for each row, so also one for each time in `Entry.repeats`."""
    for entry in entries:
        yield replace(entry, repeats=()) if entry.repeats else entry
        for time_ms in entry.repeats:
            yield at_time(entry, time_ms)


def with_parts(entry: Entry, names: Sequence[str], done_count: int) -> Entry:
    return replace(entry, parts=" ".join(names), part_count=len(names), done_count=done_count)


def narrowed(entry: Entry, piece: Period) -> Entry:
    settled = tuple(each for each in entry.settled if overlaps(each, piece))
    return replace(entry, period=piece, settled=settled, is_exact=piece.count < TIMES_MAX)


def outside(entry: Entry, before_ms: int, after_ms: int) -> list[Entry]:
    """The pieces of an entry up to `before_ms` and from `after_ms` on. Their counts are unknown."""
    own = entry.period
    assert own is not None, f"{entry.run} has no scheduled time"
    pieces = []
    for from_ms, to_ms in (own.from_ms, before_ms), (after_ms, own.to_ms):
        if from_ms <= to_ms:
            period = span(from_ms, to_ms, 1)
            settled = tuple(each for each in entry.settled if overlaps(each, period))
            pieces.append(replace(entry, period=period, settled=settled, is_exact=False))
    return pieces


def overlaps(one: Period, other: Period) -> bool:
    return one.from_ms <= other.to_ms and other.from_ms <= one.to_ms


def _contains(outer: Period, inner: Period) -> bool:
    return outer.from_ms <= inner.from_ms and inner.to_ms <= outer.to_ms


def _has(period: Period, time_ms: int) -> bool:
    return period.from_ms <= time_ms <= period.to_ms
