"""Stores many failed times in one entry, so that they stay repairable beyond a job's bound.

A job that keeps failing leaves entries that differ only in their times. One of them can stand for
the others, whose times it lists in `Entry.repeats`. The list shows a row for each time as before.
A rule "opens" an entry to read or change one of its times, and `undone.put` folds it again.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from datetime import datetime

from msgspec.structs import replace

from tocsin_node.core.model import SECOND_MS, Period, utc_name
from tocsin_node.core.model.periods import single
from tocsin_node.core.undone import Entry, at_time

REPEATS_MAX = 99  # so that one entry stands for up to 100 rows

_TIME = re.compile(r"[0-9]{8}T[0-9]{6}Z")


def folded(entries: list[Entry], most: int, since_ms: int) -> list[Entry]:
    """Folds the oldest of some sorted entries until there are only `most`, or no two are alike.

    Args:
        since_ms: only later entries are folded, because the team may not see the others.
    """
    if len(entries) <= most:
        return entries
    excess_count = len(entries) - most
    kept: list[Entry] = []
    places: dict[Entry, int] = {}  # by pattern, where `kept` has an entry with room
    for entry in entries:
        if not (excess_count and _has_room(entry) and entry.time_ms > since_ms):
            kept.append(entry)
            continue
        pattern = replace(at_time(entry, 0), time_ms=0, place=None)
        at = places.get(pattern)
        if at is None or kept[at].weight + entry.weight > REPEATS_MAX + 1:
            places[pattern] = len(kept)
            kept.append(entry)
        else:
            both = _with_times(kept[at], sorted(_times(kept[at]) + _times(entry)))
            kept[at] = replace(both, time_ms=max(both.time_ms, entry.time_ms))
            excess_count -= 1
    return kept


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


def opened_for_run(entries: tuple[Entry, ...], run: str) -> Iterable[Entry]:
    """Like `opened`, for the time in a run's name."""
    found = _TIME.search(run.rpartition("/")[2])
    if found is None:
        return entries
    try:
        time_s = int(datetime.fromisoformat(found[0]).timestamp())
    except ValueError:  # The id of a trigger's request can look like a time.
        return entries
    return opened(entries, single(time_s * SECOND_MS))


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
