"""Finds a job whose runs keep arriving faster than its `rate` lets them start.

No clock shows this, because the job keeps succeeding. Nor is a long wait a sign of it: a campaign
may take all day, as its rate intends. So a backlog counts as growing only if it is old, if its
newest run will wait longer than its oldest has, and if the rate could not start even the runs that
came due in the second half of that wait.

Runs that come in batches meet those conditions only now and then. So an incident lasts until the
job has nearly caught up.
"""

import math
import random
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection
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
CAUGHT_UP_MS = allowances.FLOOR_MS // 3
RUNS_READ = 2_000  # a larger backlog is judged by a random sample of this many runs
SAMPLE_MARGIN = 3  # standard deviations by which a sample must exceed the rate
FIX = Advice("raise its rate or trigger it less often, or set finish_within if this wait is normal")


class _Backlog(NamedTuple):
    """The runs that were read of one key, or of several together."""

    wait_ms: int  # of the oldest
    run_count: int
    recent_count: int  # those that came due in the second half of that wait


def key_of(job: str) -> str:
    """The key of this problem; see findings.py."""
    return f"rate {job}"


def stall_of(job: Job) -> Stall:
    rate = job.template.rate
    message = f"runs of job {job.name} keep arriving faster than its rate of {rate} allows"
    return Stall(BLOCKED, job.name, message, fix=FIX, fixes_subject=True, cause=key_of(job.name))


def of(state: State, job: Job, now_ms: int) -> Stall | None:
    spec = job.template
    if not spec.rate or holds.is_holding(state, job.name) or is_shut(state, job.name, spec.queue):
        return None
    sample = _Sample(state, job, now_ms)
    backlogs = sample.backlogs(over_ms=max(WAIT_MS_MIN, spec.finish_within_ms))
    for backlog in backlogs:
        is_longer = sample.time_to_start_ms(backlog.run_count) > backlog.wait_ms
        if is_longer and sample.time_to_start_ms(backlog.recent_count) > backlog.wait_ms / 2:
            return stall_of(job)
    return None


def lasts(state: State, job: Job, now_ms: int) -> bool:
    """Whether a job that was reported has yet to catch up."""
    if not job.template.rate:
        return False
    return bool(_Sample(state, job, now_ms).backlogs(over_ms=CAUGHT_UP_MS))


class _Sample:
    """Reads a job's pending runs, or a random sample if there are many."""

    def __init__(self, state: State, job: Job, now_ms: int) -> None:
        self._state = state
        self._now_ms = now_ms
        self._gap_ms = gap_ns(job.template.rate) / NS_PER_MS
        own = state.run_indexes.get(job.name)
        if own is not None and job.template.fan_out is not None:
            own = own.children
        self._pending: Collection[str] = () if own is None else own.pending

    def backlogs(self, *, over_ms: int) -> list[_Backlog]:
        """The backlog of each key whose oldest run has waited that long, and their sum."""
        if len(self._pending) * self._gap_ms <= over_ms:
            return []  # The rate will start all runs sooner than that.
        found = []
        for times in map(sorted, self._due_times_by_key().values()):
            wait_ms = self._now_ms - times[0]
            earlier_count = bisect_right(times, self._now_ms - wait_ms // 2)
            if wait_ms > over_ms:
                found.append(_Backlog(wait_ms, len(times), len(times) - earlier_count))
        if len(found) > 1:
            # Among thousands of keys, each has too few runs in the sample.
            found.append(_Backlog(*map(sum, zip(*found, strict=True))))
        return found

    def time_to_start_ms(self, count: int) -> float:
        """The least time that the rate needs for the runs that so many of the sample stand for."""
        if len(self._pending) <= RUNS_READ:
            return count * self._gap_ms
        least = count - SAMPLE_MARGIN * math.sqrt(count)
        return least * len(self._pending) / RUNS_READ * self._gap_ms

    def _due_times_by_key(self) -> dict[str, list[int]]:
        names = list(self._pending)
        if len(names) > RUNS_READ:
            # Every nth run would be a biased sample, because keys often arrive in rotation.
            names = random.Random(0).sample(names, RUNS_READ)  # noqa: S311
        times = defaultdict[str, list[int]](list)
        for run in map(self._state.runs.__getitem__, names):
            if (due_ms := due_since_ms(run)) <= self._now_ms and not run.awaits_needs:
                key = self._state.lines.key_of(run) if run.template.concurrency_key else ""
                times[key].append(due_ms)
        return times
