"""Runs that one entry fires alike, for as long as they take the usual course.

A thousand jobs that are due at midnight have one run each, which is granted, succeeds and is kept.
As long as that is all there is to say, a run refers to its herd, and its job to those that it was
in: what is asked of a run is answered once for all, and no job needs a book. It gets one as soon as
there is more to say of it (see `State.book`).
Nothing of this is replicated, nor told by a record: whether a job has a book differs from node to
node, and no decision depends on it.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Mapping
from typing import NamedTuple

from tocsin_node.core.model import Job, JobSpec, Origin, Run, ScopeKind, utc_name
from tocsin_node.core.store.cells import Cell, Cells, ReadyKey, ready_key

ASKED_MAX = 10_000  # definitions of which it is known what their runs need


class Needs(NamedTuple):
    """What runs need of a worker. Definitions that differ in when they fire have the same."""

    queue: str
    handler: str
    priority: int
    lease_duration_ms: int
    content_type: str
    max_attempts: int
    attempt_timeout_ms: int


# Mostly the same object for equal ones, so that asking whether they are takes no time.
_needs = functools.lru_cache(maxsize=10_000)(Needs)


def _needs_of(template: JobSpec) -> Needs | None:
    if (
        template.max_runs
        or template.start_deadline_ms is not None
        or template.max_concurrent_runs
        or template.concurrency_key
        or template.must_succeed_within_ms
    ):
        return None
    return _needs(
        template.queue,
        template.handler,
        template.priority,
        template.lease_duration_ms,
        template.content_type,
        template.retry.max_attempts,
        template.attempt_timeout_ms,
    )


class Herd:
    """Runs of one namespace that an entry made alike."""

    __slots__ = (
        "cells",
        "depth",
        "granted_index",
        "key",
        "lease_duration_ms",
        "left",
        "names",
        "time_ms",
        "under_way",
    )

    def __init__(self, origin: Origin, key: ReadyKey, lease_duration_ms: int) -> None:
        assert origin.nominal_time_ms is not None, "occurrences have a time"
        self.time_ms = origin.nominal_time_ms
        self.key = key
        self.lease_duration_ms = lease_duration_ms
        self.cells: tuple[Cell, ...] = ()  # in which they are counted while they are held
        self.depth = 0  # runs that their jobs have at most, these included
        self.under_way = 0  # those that have not ended, and of whose jobs there is no more to say
        # All that it began with, while there are such. A tuple, which garbage collection does not
        # go through time and again.
        self.names: tuple[str, ...] = ()
        # Those of them that are gone, or of which there was more to say before they ended.
        self.left: dict[str, None] = {}
        self.granted_index = 0  # of the entry with the newest grant

    def run_of(self, job: str) -> str:
        """The name of the run that a job has here."""
        return f"{job}/{utc_name(self.time_ms)}"


class Trail:
    """The herds that a job was in, oldest first; one object for the jobs that go together.

    It counts while the job has no book. A run of it may be gone.
    """

    __slots__ = ("herds",)

    def __init__(self, herds: tuple[Herd, ...]) -> None:
        self.herds = herds


def runs_of(job: Job, runs: Mapping[str, Run]) -> list[Run]:
    """The runs of a job that has no book, oldest first."""
    herds = () if job.trail is None else job.trail.herds
    found = [runs.get(herd.run_of(job.name)) for herd in herds]
    return [run for run in found if run is not None]


def run_under_way(job: Job, runs: Mapping[str, Run]) -> Run | None:
    """The run of a job without a book that has not ended; None: each has."""
    last = None if job.trail is None else job.trail.herds[-1]
    if last is None or not last.under_way:
        return None
    run = runs.get(last.run_of(job.name))
    return None if run is None or run.stage.end_time_ms is not None else run


class Herds:
    """The herds that runs are of, as entries make them, and what definitions ask for."""

    __slots__ = (
        "_asked",
        "_begun",
        "_cells",
        "_most_kept",
        "_trails",
        "_went_on",
        "known_needs",
        "under_way",
    )

    def __init__(self, cells: Cells) -> None:
        self._cells = cells
        # What runs of definitions need, by the object that each is; and these, to keep them there.
        self.known_needs: dict[int, Needs | None] = {}
        self._asked: list[JobSpec] = []
        self._most_kept = 0  # runs that a job ever had when one had ended
        self.under_way: dict[Herd, None] = {}  # that have such runs, oldest first
        # Of this entry: herds, by the origin of runs and by what they need; trails, by their herds;
        # and which one followed which, with that one, so that no other object comes to its place.
        self._begun: dict[tuple[int, Needs, str], tuple[Herd, Origin]] = {}
        self._trails: dict[tuple[int, ...], Trail] = {}
        self._went_on: dict[tuple[int, int], tuple[Trail, Trail | None]] = {}

    def begin_entry(self) -> None:
        if self._begun:
            self._begun, self._trails, self._went_on = {}, {}, {}

    def needs_of(self, template: JobSpec) -> Needs | None:
        """What the runs of a definition need; None: there may be more to say of them."""
        if id(template) not in self.known_needs:
            if len(self._asked) >= ASKED_MAX:
                self.known_needs.clear()
                self._asked.clear()
            self.known_needs[id(template)] = _needs_of(template)
            self._asked.append(template)
        return self.known_needs[id(template)]

    def of(self, origin: Origin, needs: Needs, namespace: str) -> Herd:
        """The herd of runs that are made, or were found to say nothing more, in this entry."""
        key = id(origin), needs, namespace
        known = self._begun.get(key)
        if known is None:
            ready = ready_key(needs.queue, needs.handler, needs.priority, namespace)
            known = self._begun[key] = Herd(origin, ready, needs.lease_duration_ms), origin
        return known[0]

    def go_on(self, trail: Trail | None, herd: Herd) -> Trail:
        """The trail of jobs that join a herd.

        Args:
            trail: up to now. Different ones that have come to lead through the same herds go on as
                one.
        """
        key = id(trail), id(herd)
        known = self._went_on.get(key)
        if known is None:
            past = () if trail is None else trail.herds
            past = past[max(0, len(past) - self._most_kept) :]  # no older run is left
            known = self._went_on[key] = self.trail((*past, herd)), trail
            herd.depth = max(herd.depth, len(past) + 1)
        return known[0]

    def trail(self, herds: tuple[Herd, ...]) -> Trail:
        """The trail through some herds, the same for all jobs of this entry."""
        return self._trails.setdefault(tuple(map(id, herds)), Trail(herds))

    def enter(self, herd: Herd, names: Collection[str]) -> None:
        """Runs of a herd have been made."""
        if not herd.under_way:
            scopes = (ScopeKind.QUEUE, herd.key.queue), (ScopeKind.NAMESPACE, herd.key.namespace)
            herd.cells = self._cells.use(scopes)
            self.under_way[herd] = None
        herd.names += tuple(names)
        herd.under_way += len(names)

    def let_go(self, herd: Herd, name: str) -> None:
        """There is more to say of a run that has not ended."""
        herd.left[name] = None
        self.end(herd, 1)

    def forget(self, run: Run) -> None:
        """A run that has ended leaves its herd: it is gone, or there is more to say of it now."""
        if run.herd is not None and run.herd.under_way:
            run.herd.left[run.name] = None

    def end(self, herd: Herd, count: int) -> None:
        """Runs of a herd have ended, or left it."""
        herd.under_way -= count
        if not herd.under_way:
            self._cells.leave(herd.cells)
            del self.under_way[herd]
            herd.names, herd.left = (), {}

    def names(self) -> list[str]:
        """Of all runs that have not ended, of whose jobs there is no more to say.

        Some that have ended are among them.
        """
        found: list[str] = []
        for herd in self.under_way:
            left = herd.left
            found += [name for name in herd.names if name not in left] if left else herd.names
        return found

    def note_kept(self, count: int) -> None:
        """Takes in how many ended runs a job may have."""
        self._most_kept = max(self._most_kept, count)
