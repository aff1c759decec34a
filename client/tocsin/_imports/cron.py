"""Writes cron expressions from the sets of values that another scheduler matches."""

from __future__ import annotations

import itertools
from collections.abc import Collection


def field_text(values: Collection[int], low: int, high: int) -> str:
    """A short cron field for a non-empty set of values between `low` and `high`."""
    ordered = sorted(values)
    if len(ordered) == high - low + 1:
        return "*"
    if len(ordered) > 2:
        first, step = ordered[0], ordered[1] - ordered[0]
        if step > 1 and ordered == list(range(first, ordered[-1] + 1, step)):
            whole = first == low and ordered[-1] + step > high
            return f"*/{step}" if whole else f"{first}-{ordered[-1]}/{step}"
    parts: list[str] = []
    for _, pairs in itertools.groupby(enumerate(ordered), lambda pair: pair[1] - pair[0]):
        run = [str(value) for _, value in pairs]
        parts += [f"{run[0]}-{run[-1]}"] if len(run) > 2 else run
    return ",".join(parts)
