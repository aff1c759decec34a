"""Compares the cron matcher with croniter, so that the audit does not check it against itself.

Only naive local times are compared, because croniter's DST rules differ from Tocsin's. croniter
reads the canonical form of an expression, which avoids most differences between the dialects.
"""

import time
from datetime import datetime, timedelta
from typing import NamedTuple

from croniter import croniter

from tocsin_node.core.model import SECOND_MS, ScheduleKind
from tocsin_node.planning.audit import Audit, FaultKind, JobHistory
from tocsin_node.schedule import CronSpec, load_zone, parse_cron, wall

STEPS_MAX = 10_000  # per job and call; croniter is about ten times slower than the matcher
_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 -- of a local clock


class Window(NamedTuple):
    """An expression, and the wall times (after_s, until_s] for which it was in effect."""

    cron: CronSpec
    after_s: int
    until_s: int
    after_ms: int
    until_ms: int


def windows_of(history: JobHistory, found: Audit) -> list[Window]:
    """The cron schedules in the audited period, newest version first."""
    windows = []
    for span in reversed(history.spans):
        for each in history.specs[span.version].schedules:
            after_ms = max(span.from_ms, found.after_ms, (each.start_time_ms or 0) - 1)
            until_ms = min(span.until_ms, found.through_ms, each.end_time_ms or span.until_ms)
            if each.kind is ScheduleKind.CRON and after_ms <= until_ms:
                zone = load_zone(each.time_zone, each.rules)
                after_s, until_s = after_ms // SECOND_MS, until_ms // SECOND_MS
                low, high = sorted(zone.segment_at(at_s).offset_s for at_s in (after_s, until_s))
                windows.append(
                    Window(parse_cron(each.cron), after_s + low, until_s + high, after_ms, until_ms)
                )
    return windows


def cross_check(windows: list[Window], found: Audit) -> int:
    """Adds disagreements and unchecked expressions to `found`. Blocks, so run it in a thread.

    Returns:
        The number of times compared.
    """
    steps = 0
    for window in windows:
        reason = _dialect_difference(window.cron)
        if not reason:
            used, reason = _compare(window, found, STEPS_MAX - steps)
            steps += used
        note = f"{window.cron.expression}: {reason}"
        if reason and note not in found.not_cross_checked:
            found.not_cross_checked.append(note)
    return steps


def _dialect_difference(cron: CronSpec) -> str:
    if cron.extended:
        return "croniter does not support this syntax"
    if cron.nearest_weekday and (cron.nearest_weekday > 28 or cron.weekdays_restricted):
        return "croniter reads this use of W differently"
    return ""


def _compare(window: Window, found: Audit, steps_max: int) -> tuple[int, str]:
    """Returns the number of times compared, and why it stopped early, if it did.

    The first time after the window is compared too: a job whose next time is wrongly late has
    nothing in its ledger to show it.
    """
    at_s, step = window.after_s, 0
    try:
        reference = croniter(
            window.cron.canonical,
            _local(at_s),
            second_at_beginning=True,
            max_years_between_matches=50,
        )
        for step in range(1, steps_max + 1):
            expected = reference.get_next(datetime)
            next_s = wall.wall_at_or_after(window.cron, at_s + 1)
            if next_s is None or _local(next_s) != expected:
                ours = "nothing" if next_s is None else _local(next_s)
                message = (
                    f"{window.cron.expression}: after {_local(at_s)} local time, Tocsin finds "
                    f"{ours} and croniter finds {expected}"
                )
                found.add(FaultKind.MATCHER, window.after_ms, window.until_ms, 1, message)
                return step, ""
            if next_s > window.until_s:
                return step, ""
            at_s = next_s
            if step % 8 == 0:
                time.sleep(0)  # lets the event loop take the GIL
    except ValueError:
        return step, "croniter cannot evaluate it"
    return step, f"too many times after {_local(at_s)} local time; audit a shorter period"


def _local(wall_s: int) -> datetime:
    return _EPOCH + timedelta(seconds=wall_s)
