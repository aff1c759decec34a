"""Finds a job whose runs keep arriving faster than its `rate` lets them start.

No clock shows this, because the job keeps succeeding. Nor is a long wait a sign of it: a campaign
may take all day, as its rate intends. So a backlog counts as growing only if it is old, if its
newest run will wait longer than its oldest has, and if the rate could not start even the runs that
came due in the second half of that wait.
"""

import math
import random
from bisect import bisect_right
from collections import defaultdict
from typing import NamedTuple

from tocsin.diagnostics import Advice
from tocsin_node.core import allowances
from tocsin_node.core.model import Job
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.store.baselines import due_since_ms, is_shut
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked.kinds import BLOCKED, Stall
from tocsin_node.leader.dispatch.rates import NS_PER_MS, gap_ns

WAIT_MS_MIN = 2 * allowances.FLOOR_MS
RUNS_READ = 2_000  # a larger backlog is judged by a random sample of this many runs
SAMPLE_MARGIN = 3  # standard deviations by which a sample must exceed the rate
FIX = Advice("raise its rate or trigger it less often, or set finish_within if this wait is normal")


class _Backlog(NamedTuple):
    """The runs that were read of one key, or of several together."""

    wait_ms: int  # of the oldest
    count: int
    recent_count: int  # those that came due in the second half of that wait


def of(state: State, job: Job, now_ms: int) -> Stall | None:
    spec, own = job.template, state.run_indexes.get(job.name)
    if own is None or not spec.rate:
        return None
    if holds.is_holding(state, job.name) or is_shut(state, job.name, spec.queue):
        return None
    pending = (own.children or own).pending if spec.fan_out else own.pending
    gap_ms = gap_ns(spec.rate) / NS_PER_MS
    wait_ms_min = max(WAIT_MS_MIN, spec.finish_within_ms)
    if len(pending) * gap_ms <= wait_ms_min:
        return None
    # Every nth run would be a biased sample, because keys often arrive in rotation.
    names = random.Random(0).sample(list(pending), min(len(pending), RUNS_READ))  # noqa: S311
    backlogs = [each for each in _by_key(state, names, now_ms) if each.wait_ms > wait_ms_min]
    if len(backlogs) > 1:
        # Among thousands of keys, each has too few runs in the sample.
        backlogs.append(_Backlog(*map(sum, zip(*backlogs, strict=True))))
    weight = len(pending) / len(names)
    if not any(_is_growing(each, gap_ms, weight) for each in backlogs):
        return None
    message = f"runs of job {job.name} keep arriving faster than its rate of {spec.rate} allows"
    return Stall(BLOCKED, job.name, message, fix=FIX, fixes_subject=True)


def _by_key(state: State, names: list[str], now_ms: int) -> list[_Backlog]:
    times_by_key = defaultdict[str, list[int]](list)
    for run in map(state.runs.__getitem__, names):
        if (due_ms := due_since_ms(run)) <= now_ms and not run.awaits_needs:
            key = state.lines.key_of(run) if run.template.concurrency_key else ""
            times_by_key[key].append(due_ms)
    backlogs = []
    for times in map(sorted, times_by_key.values()):
        wait_ms = now_ms - times[0]
        earlier_count = bisect_right(times, now_ms - wait_ms // 2)
        backlogs.append(_Backlog(wait_ms, len(times), len(times) - earlier_count))
    return backlogs


def _is_growing(backlog: _Backlog, gap_ms: float, weight: float) -> bool:
    """`weight` is the number of runs that each run of the sample stands for."""

    def time_to_start_ms(count: int) -> float:
        margin = SAMPLE_MARGIN * math.sqrt(count) if weight > 1 else 0
        return (count - margin) * weight * gap_ms

    is_longer = time_to_start_ms(backlog.count) > backlog.wait_ms
    return is_longer and time_to_start_ms(backlog.recent_count) > backlog.wait_ms / 2
