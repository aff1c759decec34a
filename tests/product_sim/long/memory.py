"""What the manual lets the cluster forget, or call out of date."""

import math
from itertools import pairwise

from tests.product_sim.long.schedules import DAY_MS
from tocsin_node.core.store import ledger, retention

LEDGER_MS = RUNS_MS = 30 * DAY_MS


def may_be_unknown(history, time):
    is_old = time.ms < history.now_ms - LEDGER_MS
    return is_old or is_crowded_out(history, time) or _is_from_before_restore(history, time)


def _is_from_before_restore(history, time):
    """restore-jobs.md: a restored job's earlier times are unknown until they get a new result."""
    life = history.jobs[time.job]
    return 0 < life.first_ms < time.ms <= life.create_ms and time.state == "skipped"


def may_vanish(history, time):
    """pipelines.md: a time from before its job existed appears only while its result is kept."""
    return time.ms < history.jobs[time.job].create_ms and is_crowded_out(history, time)


def is_crowded_out(history, time):
    """history.md: whether later ranges, versions or failures can have filled the job's ledger."""
    life = history.jobs[time.job]
    versions = sum(ms >= time.ms for ms in life.versions.values())
    later = [each for each in life.times.values() if each.ms >= min(time.ms, time.cover_ms)]
    unusual = sum(not each.is_plain for each in later)
    if life.is_after:  # Only evenly spaced times with the same result share a series.
        pairs = list(pairwise(sorted(later, key=lambda each: each.ms)))
        uneven = sum(a != b for a, b in pairwise(b.ms - a.ms for a, b in pairs))
        # A time that ends before the previous one begins a series, until that one has ended too.
        early = sum(a.is_plain and b.is_plain and _ended_before(b, a) for a, b in pairs)
        return uneven + early + 2 * unusual >= retention.RESULTS_MAX
    return (
        versions > ledger.SPANS_MAX
        or unusual > retention.RESULTS_MAX
        or versions + 2 * unusual >= ledger.RANGES_MAX
    )


def _ended_before(time, other):
    return 0 < time.end_index < (other.end_index or math.inf)


def may_be_stale(history, time):
    """Whether an input has changed since the time last ran, or a repair would change one."""
    return history.upstream_uid(time.job) > time.input_index or any(
        each.state != "succeeded"
        or each.end_index > time.input_index
        or (
            set(each.by_backfill.values()) != {"succeeded"}
            and max(each.by_backfill) > time.input_index
        )
        or each.is_awaited
        or each.expected_index > time.input_index
        or may_be_stale(history, each)
        for each in history.inputs(time)
    )
