"""Which nominal times a `Period` stands for.

An ordinary period stands for every scheduled time in its span. A merged one can have gaps, so it
lists its times in `Period.members`. Without that list, only its ends and its own time are known.
"""

from collections.abc import Iterable, Sequence
from itertools import chain, islice

from tocsin_node.core.model.features import Period, Times

# The most groups of evenly spaced times that a period lists, and the most times that a rule
# examines one by one.
MEMBERS_MAX = 100


def span(from_ms: int, to_ms: int, count: int) -> Period:
    return Period(from_ms, from_ms, to_ms, count)


def single(time_ms: int) -> Period:
    return span(time_ms, time_ms, 1)


def is_known(period: Period) -> bool:
    """Whether `known_times` returns all of a period's times."""
    return bool(period.members) or not period.is_merged


def known_times(period: Period) -> tuple[Times, ...]:
    if period.members:
        return period.members
    if not period.is_merged:
        return (Times(period.from_ms, period.to_ms),)
    known_ms = sorted({period.from_ms, period.nominal_time_ms, period.to_ms})
    return tuple(Times(time_ms, time_ms) for time_ms in known_ms)


def includes(outer: Period, inner: Period) -> bool:
    """Whether each time of `inner` is known to be one of `outer`."""
    return is_among(inner, known_times(outer))


def is_among(period: Period, groups: Sequence[Times]) -> bool:
    needed = period.members or (Times(period.from_ms, period.to_ms),)
    return all(any(_includes(group, times) for group in groups) for times in needed)


def _includes(outer: Times, inner: Times) -> bool:
    if inner.first_ms < outer.first_ms or outer.last_ms < inner.last_ms:
        return False
    if (inner.first_ms - outer.first_ms) % outer.step_ms:
        return False
    return inner.first_ms == inner.last_ms or inner.step_ms % outer.step_ms == 0


def merged_members(older: Period, newer: Period) -> tuple[Times, ...]:
    """The members of the period that merges two others. Empty if they are unknown or too many."""
    if not (is_known(older) and is_known(newer)):
        return ()
    groups = list(known_times(older))
    for times in known_times(newer):
        if (both := _joined(groups[-1], times)) is not None:
            groups[-1] = both
        else:
            groups.append(times)
    return tuple(groups) if len(groups) <= MEMBERS_MAX else ()


def _joined(left: Times, right: Times) -> Times | None:
    step_ms = right.first_ms - left.last_ms
    is_uneven = any(one.first_ms < one.last_ms and one.step_ms != step_ms for one in (left, right))
    if step_ms <= 0 or is_uneven:
        return None
    return Times(left.first_ms, right.last_ms, step_ms)


def divided(period: Period) -> list[Period]:
    """The periods that were merged into one. If they are unknown or too many, the period itself."""
    each_period = chain.from_iterable(map(_periods, period.members))
    found = list(islice(each_period, MEMBERS_MAX + 1))
    return found if 0 < len(found) <= MEMBERS_MAX else [period]


def _periods(times: Times) -> Iterable[Period]:
    if times.step_ms == 1 and times.first_ms < times.last_ms:
        return [span(times.first_ms, times.last_ms, 2)]  # The count is a lower bound.
    return map(single, range(times.first_ms, times.last_ms + 1, times.step_ms))
