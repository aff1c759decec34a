"""What runs are counted in while they are held, and what a definition says of runs.

Owns how many live leases each queue, namespace and concurrency key has; a job's are counted in its
book. What is here follows from jobs and runs, is never replicated, and is kept for as long as
something names it.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from tocsin_node.core.model import JobSpec, Overlap, Scope, ScopeKind, namespace_of

_ALLOW = Overlap.ALLOW  # looked up once: that costs more than its use


class Cell:
    """How many live leases a queue, a namespace or a concurrency key has."""

    __slots__ = ("alone_index", "granted_index", "held", "scope", "users_count")

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.held = 0
        self.users_count = 0  # terms and herds that name it
        # Of the entry with the newest grant, and with the newest under a limit of one, since this
        # process knows it.
        self.granted_index = self.alone_index = 0


class ReadyKey(NamedTuple):
    """What ready runs are put in order by, but for their age."""

    queue: str
    handler: str
    priority: int
    namespace: str


# Mostly the same object for equal ones, so that asking whether they are takes no time.
ready_key = functools.lru_cache(maxsize=10_000)(ReadyKey)


class Terms(msgspec.Struct, gc=False, eq=False):
    """What a definition says of runs: worked out once for all jobs of a namespace that have it."""

    template: JobSpec
    shared: tuple[Cell, ...]  # of its queue, its namespace, and its key if it has one
    excludes: bool  # a run allows no other beside itself
    has_key: bool  # runs hold a concurrency key
    # It says nothing of when a run may start, nor of what is to be done when it has ended, but for
    # overlap.
    is_plain: bool
    ready_key: ReadyKey
    book_count: int = 0  # books that are turned to it


class Cells:
    """All cells but those of jobs, and all terms."""

    __slots__ = ("_cells", "_left", "_terms")

    def __init__(self) -> None:
        self._cells: dict[Scope, Cell] = {}
        # What the entry that is being applied has left. It knows of the grants of the entry, which
        # must not be forgotten before the entry is over.
        self._left: dict[Scope, Cell] = {}
        self._terms: dict[str, dict[int, Terms]] = {}  # by namespace, and by their template's id

    def begin_entry(self) -> None:
        if self._left:
            self._left = {}

    def held_in(self, scope: Scope) -> int:
        """How many live leases a scope has."""
        cell = self._cells.get(scope)
        return 0 if cell is None else cell.held

    def hold(self, cells: Iterable[Cell], count: int, index: int) -> None:
        """Runs have been granted by an entry that are counted in some cells."""
        for cell in cells:
            cell.held += count
            cell.granted_index = index

    def let_go(self, cells: Iterable[Cell], count: int) -> None:
        """Runs are held no more."""
        for cell in cells:
            cell.held -= count

    def use(self, scopes: Iterable[Scope]) -> tuple[Cell, ...]:
        """The cells of scopes, which are kept until `leave`."""
        found: list[Cell] = []
        for scope in scopes:
            cell = self._cells.get(scope)
            if cell is None:
                left = self._left.pop(scope, None)
                cell = self._cells[scope] = left or Cell(scope)
            cell.users_count += 1
            found.append(cell)
        return tuple(found)

    def leave(self, cells: Iterable[Cell]) -> None:
        for cell in cells:
            cell.users_count -= 1
            if not cell.users_count and not cell.held:
                del self._cells[cell.scope]
                self._left[cell.scope] = cell

    def terms_of(self, template: JobSpec, job: str) -> Terms:
        """What a definition says of the runs of a job, for a book that turns to it."""
        namespace = namespace_of(job)
        in_namespace = self._terms.get(namespace)
        if in_namespace is None:
            in_namespace = self._terms[namespace] = {}
        terms = in_namespace.get(id(template))
        if terms is None:
            scopes = [(ScopeKind.QUEUE, template.queue), (ScopeKind.NAMESPACE, namespace)]
            if (key := key_scope(job, template)) is not None:
                scopes.append(key)
            terms = in_namespace[id(template)] = Terms(
                template,
                self.use(scopes),
                excludes=template.overlap is not _ALLOW,
                has_key=key is not None,
                is_plain=key is None and template.start_deadline_ms is None,
                ready_key=ready_key(template.queue, template.handler, template.priority, namespace),
            )
        terms.book_count += 1
        return terms

    def leave_terms(self, terms: Terms, job: str) -> None:
        """A book turns to others, or goes. While a run is held its book may turn back."""
        terms.book_count -= 1
        if terms.book_count:
            return
        namespace = namespace_of(job)
        del self._terms[namespace][id(terms.template)]
        if not self._terms[namespace]:
            del self._terms[namespace]
        self.leave(terms.shared)


def key_scope(job: str, spec: JobSpec) -> Scope | None:
    """The concurrency key that runs of a definition hold; None: none."""
    if not spec.concurrency_key:
        return None
    return ScopeKind.KEY, f"{namespace_of(job)}/{spec.concurrency_key}"
