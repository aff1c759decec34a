"""Indexes the runs of each job, and finished runs in order of their end.

The indexes are derived from the runs and are not replicated. Dicts with None values serve as
ordered sets, because a set's order differs between processes.
"""

from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import groupby, islice
from typing import ClassVar

import msgspec

from tocsin_node.core.model import Scope, ScopeKind
from tocsin_node.core.store.buckets import Buckets
from tocsin_node.core.store.counters import LeaseCounter
from tocsin_node.core.store.ledger import Ledger
from tocsin_node.core.store.sorted_ints import NamedInts

OrderedSet = dict[str, None]
# An ordered set of run names. Most sets hold at most one name. Those are stored as a tuple, which
# takes a quarter of the memory of a dict.
Names = dict[str, None] | tuple[str, ...]

FINISHED_SHIFT = 3  # runs that ended within 2**3 log indexes share a bucket


class RunIndex(msgspec.Struct, gc=False, eq=False):
    """The runs of one job, by state.

    It also counts the job's leases, and has the fields of a `LeaseCounter` for that purpose.
    """

    gate: ClassVar[None] = None

    name: str
    namespace: LeaseCounter
    max_held: int  # `max_concurrent_runs` of the job's current definition
    watched: bool  # caches `Job.is_watched`
    # The job's ledger. Unlike the other fields, it is replicated. It is kept here to avoid a second
    # dict with an entry per job.
    ledger: Ledger | None = None
    runs: Names = ()  # all the job's runs, in order of creation
    # A replica that loaded a snapshot has `pending`, `scheduled` and `active` in another order, so
    # a rule that depends on their order must sort them.
    pending: Names = ()
    scheduled: Names = ()  # the pending runs that the schedule created and that were never leased
    shuffled: bool = False  # True if `scheduled` may be out of creation order
    active: Names = ()  # LEASED or RETRY_WAIT
    done: Names = ()  # SUCCEEDED or CANCELLED, in order of their end
    failed: Names = ()  # in order of their end, without the undone runs of extras.py
    outdated: int = 0  # how many runs and children execute a past version of the job
    leased: int = 0
    granted_index: int = 0
    alone_index: int = 0
    deferred: NamedInts | None = None  # the delayed triggers in `pending`, by due time
    children: RunIndex | None = None  # the job's children, which are in none of the sets above
    pending_reruns: int = 0  # how many runs in `pending` have `Run.is_rerun`
    untriggered: Names = ()  # `pending` without the triggered runs, of which there can be millions
    keyless: Names = ()  # the runs in `active` that have no key, and a policy in `CONCURRENT`
    snoozed: int = 0  # how many waiting runs in `active` have snoozed, or were often released
    # The triggered runs in `pending` that are no timers, but may stand behind many. It depends on
    # the order of `pending`, so no rule may read it.
    among_timers: Names = ()

    def queued(self, now_ms: int) -> int:
        """The number of pending runs, without those that were triggered for a later time."""
        later = 0 if self.deferred is None else self.deferred.count_above(now_ms)
        return len(self.pending) - later

    @property
    def scope(self) -> Scope:
        return ScopeKind.JOB, self.name


def added(names: Names, name: str) -> Names:
    """The set with a name appended. A dict is changed in place."""
    if isinstance(names, dict):
        names[name] = None
        return names
    return {names[0]: None, name: None} if names else (name,)


def without(names: Names, name: str) -> Names:
    """The set without a name, which need not be in it. A dict is changed in place."""
    if isinstance(names, dict):
        names.pop(name, None)
        return names or ()
    return () if name in names else names


class Finished:
    """The finished runs, in order of the log index that ended them.

    Runs that have outlived the age limit have buckets of their own, so that `oldest` need not pass
    them. A bucket maps names to end indexes.
    """

    __slots__ = ("_aged", "_buckets", "_count", "_newest", "_newest_index")

    def __init__(self) -> None:
        self._buckets: Buckets[int] = Buckets()
        self._aged: Buckets[int] = Buckets()
        self._count = 0
        # Caches the bucket for `_newest_index`. If it is empty, `add` looks the bucket up again.
        self._newest: dict[str, int] = {}
        self._newest_index = 0

    def __len__(self) -> int:
        return self._count

    def add(self, name: str, end_index: int) -> None:
        if end_index != self._newest_index or not self._newest:
            self._newest = self._buckets.open(end_index >> FINISHED_SHIFT)
            self._newest_index = end_index
        self._newest[name] = end_index
        self._count += 1

    def drop(self, name: str, end_index: int) -> None:
        """Removes a run. Raises KeyError if it is unknown."""
        key = end_index >> FINISHED_SHIFT
        buckets = self._aged if self._aged and name in self._aged.get(key, ()) else self._buckets
        if name not in (bucket := buckets.get(key, {})):
            buckets, key = self._search(name)
            bucket = buckets[key]
        del bucket[name]
        if not bucket:
            buckets.close(key)
        self._count -= 1

    def _search(self, name: str) -> tuple[Buckets[int], int]:
        """Finds a parent that ended twice under schema 9, and is listed under its first end."""
        for buckets in self._buckets, self._aged:
            for key, bucket in buckets.items():
                if name in bucket:
                    return buckets, key
        raise KeyError(name)

    def age(self, name: str, end_index: int) -> None:
        """Hides a run from `oldest`."""
        self.drop(name, end_index)
        self._aged.open(end_index >> FINISHED_SHIFT)[name] = end_index
        self._count += 1

    def sort(self, names: Iterable[str], end_index: Callable[[str], int]) -> None:
        """Restores the order by end index, after a move has added runs from another shard."""
        for key in dict.fromkeys(end_index(name) >> FINISHED_SHIFT for name in names):
            bucket = self._buckets.get(key, {})
            in_order = sorted(bucket.items(), key=lambda item: item[1])
            bucket.clear()
            bucket.update(in_order)

    def oldest(self, most: int) -> list[str]:
        """Up to `most` of the oldest runs that are not aged. Empty only if there are none."""
        buckets = self._buckets
        return list(islice(buckets[buckets.first()], most)) if buckets else []

    def bucket_from(self, end_index: int) -> tuple[list[str], int] | None:
        """Returns the next group of runs that ended at or after `end_index`, or None.

        The result is the runs' names, and the end index at which the following group starts. A
        group spans several log indexes, so it may include runs that ended just before `end_index`.
        """
        keys = [
            each.first_from(end_index >> FINISHED_SHIFT) for each in (self._aged, self._buckets)
        ]
        key = min((each for each in keys if each is not None), default=None)
        return None if key is None else (self._names(key), (key + 1) << FINISHED_SHIFT)

    def pieces(self) -> Iterator[list[str]]:
        """Yields all runs in order, one bucket at a time."""
        for key, _ in groupby(merge(self._aged.sorted_keys(), self._buckets.sorted_keys())):
            yield self._names(key)

    def _names(self, key: int) -> list[str]:
        if key not in self._aged:
            return list(self._buckets[key])
        both = self._aged[key] | self._buckets.get(key, {})
        return sorted(both, key=both.__getitem__)
