"""Indexes job names by the second in which they are due, for the leader's ticker.

Each second has a "bucket" of names. When a job's due time changes, its name is appended to the new
bucket, and stays in the old one as a "stale" entry that is skipped later. Firing a job thus costs
one append, and each entry takes eight bytes. A bucket is removed as soon as all its names are
stale, because its second may be years away.

The index is not replicated; leader/firing_order.py decides the order of firing.
"""

import heapq
from collections.abc import Callable, Collection, Iterator
from itertools import chain
from operator import attrgetter

from tocsin_node.core.model import SECOND_MS, Job

# A bucket is compacted only if it has this many stale (outdated) names, or no valid one.
STALE_MIN = 64
HEAD_STEP = 64  # the most names that `_first_due` checks at once
WALK_STEP = 500  # the most names that `Due.jobs` checks at once
# `_seconds_between` looks up each second of an interval up to this long. For a longer interval, it
# searches the heap of seconds instead.
SECONDS_PROBED = 64

_due_time_ms_of = attrgetter("due_time_ms")


class Due:
    """Job names by the second in which they are due.

    Args:
        jobs: the state's jobs, to check whether a name is stale.
        on_names: called with each new list of names, which may grow to a million. The node uses it
            to hide the list from the garbage collector.
    """

    __slots__ = ("_buckets", "_heads", "_jobs", "_on_names", "_seconds", "_stale")

    def __init__(
        self, jobs: dict[str, Job], on_names: Callable[[Collection[str]], None] = lambda names: None
    ) -> None:
        self._jobs = jobs
        self._on_names = on_names
        self._buckets: dict[int, str | list[str]] = {}  # a single name needs no list
        # By second, the bucket's "head": the position before which all its names are stale.
        self._heads: dict[int, int] = {}
        self._stale: dict[int, int] = {}  # by second, about how many names after the head are stale
        self._seconds: list[int] = []  # heap of bucket keys; may repeat or be stale

    def __bool__(self) -> bool:
        """Whether the index has any entry, stale or not."""
        return bool(self._buckets)

    def add(self, job: Job) -> None:
        """Indexes a job under its due time, unless it has none or is paused or deleted."""
        due_ms = job.due_time_ms
        if due_ms is None or job.paused or job.deleted:
            return
        second = due_ms // SECOND_MS
        bucket = self._buckets.get(second)
        if bucket is None:
            self._buckets[second] = job.name
            heapq.heappush(self._seconds, second)
        elif isinstance(bucket, list):
            bucket.append(job.name)
        elif bucket != job.name:
            self._keep(second, [bucket, job.name])

    def add_all(self, jobs: list[Job]) -> None:
        """Like `add` for each job, in order."""
        buckets = self._buckets
        before: int | None = None  # consecutive jobs often share a due time
        bucket: str | list[str] | None = None
        for job in jobs:
            due_ms = job.due_time_ms
            if due_ms is None or job.paused or job.deleted:
                continue
            if due_ms is not before:
                before, bucket = due_ms, buckets.get(due_ms // SECOND_MS)
            if bucket.__class__ is list:
                bucket.append(job.name)
            else:
                self.add(job)
                before = None

    def leave(self, job: Job) -> None:
        """Counts a job's entry in its current bucket as stale. Call it before the due time changes.

        The call is not needed when a job fires, because `pass_over` removes those entries.
        """
        if job.due_time_ms is None or job.paused or job.deleted:
            return
        second = job.due_time_ms // SECOND_MS
        bucket = self._buckets.get(second)
        if bucket == job.name:
            self._forget(second)
        if not isinstance(bucket, list):
            return
        head, stale = self._heads.get(second, 0), self._stale.get(second, 0)
        if bucket[head] == job.name:  # the first name, as is usual when jobs fire one by one
            head = self._heads[second] = head + 1
        else:
            stale = self._stale[second] = stale + 1
        count = len(bucket) - head
        if stale >= count or (stale >= STALE_MIN and 2 * stale > count):
            # Rebuild the bucket without its stale names, in the same order. This job is left out by
            # name, because `self._jobs` still has its old due time.
            kept = dict.fromkeys(
                name
                for name in bucket[self._heads.pop(second, 0) :]
                if name != job.name and self._is_due_in(name, second)
            )
            self._stale.pop(second, None)
            if kept:
                self._keep(second, list(kept))
            else:
                self._forget(second)

    def _keep(self, second: int, names: list[str]) -> None:
        self._buckets[second] = names
        self._on_names(names)

    def next_ms(self) -> int | None:
        """Start of the first second in which a job is due (UTC milliseconds); None: never."""
        while self._seconds:
            second = self._seconds[0]
            if self._has_any(second):
                return second * SECOND_MS
            heapq.heappop(self._seconds)
            self._drop(second)
        return None

    def jobs(self, now_ms: int, limit: int) -> list[Job]:
        """Returns up to `limit` jobs that are due by `now_ms`, ordered by due time in seconds."""
        self.next_ms()
        found: dict[str, Job] = {}
        for job in chain.from_iterable(self.walk(now_ms, min(limit, WALK_STEP) or 1)):
            if len(found) == limit:
                break
            found[job.name] = job
        return list(found.values())

    def walk(self, now_ms: int, step: int, *, from_ms: int = 0) -> Iterator[list[Job]]:
        """Yields lists of the jobs that are due by `now_ms`, ordered by due time in seconds.

        The caller may let the state change between lists. A changed job may then be missed until
        the next call, or be yielded twice. A job that is no longer due is not yielded.

        Args:
            step: how many names are checked for one list. The list may hold fewer jobs.
            from_ms: the start of the first second to check.
        """
        for second in self._seconds_between(from_ms // SECOND_MS, now_ms // SECOND_MS):
            bucket = self._buckets.get(second, ())
            names = [bucket] if isinstance(bucket, str) else bucket
            for at in range(self._heads.get(second, 0), len(names), step):
                jobs = map(self._jobs.get, names[at : at + step])
                found = [job for job in jobs if job is not None and _due_in(job, second)]
                yield [job for job in found if (job.due_time_ms or 0) <= now_ms]

    def _seconds_between(self, first: int, last: int) -> list[int]:
        """The seconds that have a bucket, in order; both ends are inclusive."""
        if last - first < SECONDS_PROBED:
            return [second for second in range(first, last + 1) if second in self._buckets]
        found: dict[int, None] = {}
        branches = [0]
        while branches:
            at = branches.pop()
            if at < len(self._seconds) and self._seconds[at] <= last:
                found[self._seconds[at]] = None
                branches += (2 * at + 1, 2 * at + 2)
        return sorted(second for second in found if second >= first)

    def _has_any(self, second: int) -> bool:
        """Whether a job is due in this second. It skips the stale names at the bucket's head."""
        bucket = self._buckets.get(second)
        if bucket is None:
            return False
        if not isinstance(bucket, list):
            return self._is_due_in(bucket, second)
        return self._move_head(second, bucket, len(bucket)) < len(bucket)

    def pass_over(self, count: int) -> None:
        """Skips about `count` stale names in the earliest buckets, and drops empty buckets.

        Call it after jobs change, with a `count` above the number of changed jobs, so that stale
        names never pile up.
        """
        while self._seconds and count > 0:
            second = self._seconds[0]
            bucket = self._buckets.get(second)
            if isinstance(bucket, list):
                head = self._heads.get(second, 0)
                if self._move_head(second, bucket, min(head + count, len(bucket))) < len(bucket):
                    return
                count -= len(bucket) - head
            elif bucket is not None and self._is_due_in(bucket, second):
                return
            heapq.heappop(self._seconds)
            self._drop(second)
            count -= 1

    def _move_head(self, second: int, bucket: list[str], end: int) -> int:
        """Advances a bucket's start position past its stale names, at most to `end`; returns it."""
        before = self._heads.get(second, 0)
        head = self._first_due(bucket, before, end, second)
        if head != before:
            self._heads[second] = head
        return head

    def _first_due(self, bucket: list[str], head: int, end: int, second: int) -> int:
        step = 1  # doubles while all the checked names are stale
        while head < end:
            names = bucket[head : min(head + step, end)]
            # Jobs that fired together usually share their next due time, so test each time once.
            times = set(map(_due_time_ms_of, filter(None, map(self._jobs.get, names))))
            if all(at_ms is None or at_ms // SECOND_MS != second for at_ms in times):
                head += len(names)
                step = min(2 * step, HEAD_STEP)
            elif len(names) > 1:
                step = 1
            elif self._is_due_in(names[0], second):
                return head
            else:
                head += 1
        return head

    def _drop(self, second: int) -> None:
        self._buckets.pop(second, None)
        self._heads.pop(second, None)
        self._stale.pop(second, None)

    def _forget(self, second: int) -> None:
        """Drops a bucket. The heap is rebuilt once more than half of it is stale."""
        self._drop(second)
        if len(self._seconds) > 2 * len(self._buckets) + STALE_MIN:
            self._seconds = list(self._buckets)
            heapq.heapify(self._seconds)

    def _is_due_in(self, name: str, second: int) -> bool:
        job = self._jobs.get(name)
        return job is not None and _due_in(job, second)


def _due_in(job: Job, second: int) -> bool:
    due_ms = job.due_time_ms
    return (
        due_ms is not None and due_ms // SECOND_MS == second and not job.paused and not job.deleted
    )
