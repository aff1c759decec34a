"""What is known of one job's runs, and in which order runs have ended.

Owns the indexes that the state keeps by job. They follow from the runs and are never replicated.
Dicts that stand for ordered sets map to None, since a set's order differs from process to process.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator
from itertools import islice

import msgspec

from tocsin_node.core.model import JobSpec, Run, Scope, ScopeKind, Stage
from tocsin_node.core.store.cells import Cell, Terms

OrderedSet = dict[str, None]
# Most jobs have one run at a time, and none most of the time. So what holds few names is a tuple,
# which a run takes along from one state to the next. It reads as a dict does, and whoever puts a
# second name in puts a dict in its place.
Names = dict[str, None] | tuple[str, ...]
Marked = dict[str, bool] | tuple[str, ...]
FINISHED_SHIFT = 3  # runs that ended within so many log indexes (a power of two) share a dict

_JOB = ScopeKind.JOB
_NONE = JobSpec("")  # of a book that is turned to no version


class Book(msgspec.Struct, gc=False, eq=False):
    """The runs of one job, by state, and what its definition says of them.

    It is the cell of its job as well. Nothing that it holds refers back to it, hence no garbage
    collection.
    """

    name: str
    runs: Names = ()  # all, in order of creation
    pending: Marked = ()  # PENDING; marked: an occurrence that nobody was ever given
    # Of the version that was asked for last, with its definition; 0: of none yet.
    version: int = 0
    terms: Terms | None = None
    template: JobSpec = _NONE
    payload: bytes = b""
    shared: tuple[Cell, ...] = ()  # as in the terms, as are the next two
    excludes: bool = False
    has_key: bool = False
    is_plain: bool = False  # the terms are, and so is what else there is to say of the job
    active: Marked = ()  # LEASED or RETRY_WAIT; marked: allows no other
    done: Names = ()  # SUCCEEDED or CANCELLED, in order of their end
    failed: OrderedSet | tuple[()] = ()
    # Few jobs have any of these, so that what is usual need not be counted: those that are not
    # marked, and those that are in RETRY_WAIT.
    by_hand_count: int = 0
    allowing_count: int = 0
    retrying_count: int = 0
    unusual: str = ""  # a run that says more than herd.py does; once it is gone, others may
    shuffled: bool = False  # the marked PENDING ones may not be in order of their nominal times
    granted_index: int = 0  # as in a cell
    alone_index: int = 0

    @property
    def scope(self) -> Scope:
        return _JOB, self.name

    @property
    def scheduled_count(self) -> int:
        """How many PENDING ones are marked."""
        return len(self.pending) - self.by_hand_count

    @property
    def excluding_count(self) -> int:
        """How many active ones are marked."""
        return len(self.active) - self.allowing_count

    @property
    def held(self) -> int:
        """How many live leases the job has."""
        return len(self.active) - self.retrying_count

    @property
    def cells(self) -> tuple[Cell | Book, ...]:
        """What a run of that version is counted in."""
        return (*self.shared[:2], self, *self.shared[2:])

    @property
    def scopes(self) -> tuple[Scope, ...]:
        return tuple(cell.scope for cell in self.cells)

    @property
    def scheduled(self) -> Iterator[str]:
        """The PENDING runs that are marked, newest first."""
        if isinstance(self.pending, dict):
            return (name for name, first in reversed(self.pending.items()) if first)
        return iter(() if self.by_hand_count else self.pending)

    @property
    def excluding(self) -> list[str]:
        """The active runs that allow no other."""
        if not self.excluding_count:
            return []
        if isinstance(self.active, dict):
            return [name for name, excludes in self.active.items() if excludes]
        return list(self.active)

    def enter(self, name: str) -> None:
        """Adds a run to all there are."""
        self.runs = _with(self.runs, name)

    def enter_pending(self, name: str, *, first: bool) -> None:
        """Adds a run to the PENDING ones, marked or not."""
        self.pending = _with_mark(self.pending, self.by_hand_count, name, first)
        self.by_hand_count += not first

    def leave_pending(self, name: str) -> None:
        pending = self.pending
        if isinstance(pending, dict) and len(pending) > 1:
            self.by_hand_count -= not pending.pop(name)
            if not self.shuffled or self.scheduled_count:
                return
        else:
            self.pending, self.by_hand_count = (), 0
        self.shuffled = False

    def enter_active(self, name: str) -> None:
        """Adds a run of the version that it is turned to."""
        excludes = self.excludes
        self.active = _with_mark(self.active, self.allowing_count, name, excludes)
        self.allowing_count += not excludes

    def leave_active(self, name: str) -> None:
        active = self.active
        if isinstance(active, dict) and len(active) > 1:
            self.allowing_count -= not active.pop(name)
        else:
            self.active, self.allowing_count = (), 0

    def enter_done(self, name: str) -> None:
        self.done = _with(self.done, name)


def _with(names: Names, name: str) -> Names:
    if isinstance(names, dict):
        names[name] = None
        return names
    return {names[0]: None, name: None} if names else (name,)


def _with_mark(names: Marked, unmarked_count: int, name: str, mark: bool) -> Marked:
    if isinstance(names, dict):
        names[name] = mark
        return names
    return {names[0]: not unmarked_count, name: mark} if names else (name,)


def without(names: Names, name: str) -> Names:
    """Names without one of them; raises KeyError if it is not among them."""
    if isinstance(names, dict):
        del names[name]
        return names
    if names != (name,):
        raise KeyError(name)
    return ()


class Finished:
    """The runs that have ended, in order of their end, kept by the log index of it."""

    __slots__ = ("_buckets", "_count")

    def __init__(self) -> None:
        self._buckets: OrderedDict[int, OrderedSet] = OrderedDict()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, names: Collection[str], end_index: int) -> None:
        """Adds runs, at least one, that ended in the same entry."""
        key = end_index >> FINISHED_SHIFT
        bucket = self._buckets.get(key)
        if bucket is None:
            bucket = self._buckets[key] = {}
        bucket.update(dict.fromkeys(names))
        self._count += len(names)

    def drop(self, run: Run) -> None:
        """Raises KeyError for a run that is not among them."""
        key = run.end_index >> FINISHED_SHIFT
        bucket = self._buckets[key]
        del bucket[run.name]
        if not bucket:
            del self._buckets[key]
        self._count -= 1

    def drop_all(self, runs: list[Run]) -> None:
        """As `drop` for each; neighbours often ended together."""
        stage: Stage | None = None
        bucket: OrderedSet = {}
        for run in runs:
            if run.stage is not stage:
                stage = run.stage
                bucket = self._buckets[stage.end_index >> FINISHED_SHIFT]
            del bucket[run.name]
            if not bucket:
                del self._buckets[run.end_index >> FINISHED_SHIFT]
        self._count -= len(runs)

    def oldest(self, most: int) -> list[str]:
        """The first ones, some of them but at most so many, in order; of all there are if any."""
        return list(islice(next(iter(self._buckets.values()), ()), most))

    def pieces(self) -> Iterator[list[str]]:
        """All of them, in order."""
        for bucket in self._buckets.values():
            yield list(bucket)
