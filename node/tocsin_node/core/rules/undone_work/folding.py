"""Stores many failed times in one entry, so that they stay repairable beyond a job's bound.

A job that keeps failing leaves entries that differ only in their times. One of them can stand for
the others, whose times it lists in `Entry.repeats`. The list shows a row for each time as before.
A rule "opens" an entry to read or change one of its times, and storing it folds it again.
"""

import hashlib
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from datetime import datetime
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from tocsin_node.core.model import SECOND_MS, Period, utc_name
from tocsin_node.core.model.periods import single
from tocsin_node.core.store.entry_index import Changes, EntryIndex
from tocsin_node.core.undone import Entry, at_time

REPEATS_MAX = 99  # so that one entry stands for up to 100 rows

_TIME = re.compile(r"[0-9]{8}T[0-9]{6}Z")
_weight = attrgetter("weight")


def folds(index: EntryIndex, excess_count: int, since_ms: int) -> Changes:
    """Folds the oldest entries until there are `excess_count` fewer, or no two are alike.

    Args:
        since_ms: only later entries are folded, because the team may not see the others.
    """
    patterns, weights = index.column(_pattern), index.column(_weight)
    changes: dict[int, tuple[Entry, ...]] = {}
    rooms: dict[bytes, tuple[int, int]] = {}  # by pattern, the position and weight of an entry
    for at in index.shared(_pattern):
        entry = index.entries[at]
        if entry.time_ms <= since_ms:
            continue
        first_at, weight = rooms.get(patterns[at], (at, REPEATS_MAX + 1))
        weight += weights[at]
        if weight > REPEATS_MAX + 1:
            rooms[patterns[at]] = at, weights[at]
            continue
        rooms[patterns[at]] = first_at, weight
        (first,) = changes.get(first_at, (index.entries[first_at],))
        changes[first_at] = (_joined(first, entry),)
        changes[at] = ()
        excess_count -= 1
        if not excess_count:
            break
    return changes


def _pattern(entry: Entry) -> bytes:
    """A digest that is equal for entries that can be folded into one; empty without room."""
    if entry.policy is not None or not _has_room(entry):
        return b""
    timeless = replace(at_time(entry, 0), time_ms=0, place=None)
    timeless = replace(timeless, snooze_token=min(entry.snooze_token, 1))
    return hashlib.blake2b(msgspec.msgpack.encode(timeless), digest_size=16).digest()


def _joined(first: Entry, second: Entry) -> Entry:
    both = _with_times(first, sorted(_times(first) + _times(second)))
    snooze_token = max(first.snooze_token, second.snooze_token)
    return replace(both, time_ms=max(both.time_ms, second.time_ms), snooze_token=snooze_token)


def _has_room(entry: Entry) -> bool:
    """Whether an entry is of a run that is named after its only time, and can take more times."""
    if len(entry.repeats) >= REPEATS_MAX or entry.latest_only:
        return False
    return entry.period == single(entry.place_ms) and utc_name(entry.place_ms) in entry.run


def opened(entries: Iterable[Entry], period: Period | None) -> Iterator[Entry]:
    """Yields the entries, with one of its own for each folded time in a period."""
    for entry in entries:
        if not entry.repeats or period is None:
            yield entry
            continue
        inside, rest = _divided(entry, period)
        yield from rest
        for time_ms in inside:
            yield at_time(entry, time_ms)


def time_in_name(run: str) -> Period | None:
    """The time under which a run may be folded."""
    found = _TIME.search(run.rpartition("/")[2])
    if found is None:
        return None
    try:
        time_s = int(datetime.fromisoformat(found[0]).timestamp())
    except ValueError:  # The id of a trigger's request can look like a time.
        return None
    return single(time_s * SECOND_MS)


def outside(entry: Entry, period: Period) -> list[Entry]:
    """What is left of a folded entry without its times in a period: one entry, or none."""
    return _divided(entry, period)[1]


def _divided(entry: Entry, period: Period) -> tuple[tuple[int, ...], list[Entry]]:
    times = _times(entry)
    start, end = bisect_left(times, period.from_ms), bisect_right(times, period.to_ms)
    if start == end:
        return (), [entry]
    rest = times[:start] + times[end:]
    return times[start:end], [_with_times(entry, list(rest))] if rest else []


def _times(entry: Entry) -> tuple[int, ...]:
    return entry.place_ms, *entry.repeats


def _with_times(entry: Entry, times: list[int]) -> Entry:
    return replace(at_time(entry, times[0]), repeats=tuple(times[1:]))
