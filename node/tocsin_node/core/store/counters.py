"""Counts the live leases of each queue, namespace and concurrency key.

Counters are derived from the runs and are not replicated. A job's counter is its `RunIndex`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeVar, cast

from tocsin_node.core.model import JobSpec, Scope, ScopeKind, ScopeLimits, namespace_of
from tocsin_node.core.store.shelves import Shelf
from tocsin_node.core.store.usage import Usage


@dataclass(slots=True, eq=False)
class LeaseCounter:
    """The live leases of one scope."""

    scope: Scope
    gate: ScopeLimits | None
    held: int = 0
    granted_index: int = 0  # log index of the newest grant
    alone_index: int = 0  # log index of the newest grant under a limit of one


@dataclass(slots=True, eq=False, kw_only=True)
class NamespaceCounter(LeaseCounter):
    """The live leases of a namespace, and its other runs."""

    finished: Shelf
    outputs: Shelf
    waiting: int = 0  # runs in PENDING or RETRY_WAIT
    failed: int = 0  # dead letters
    references: int = 0  # from run indexes, which keep the counter alive


_C = TypeVar("_C", bound=LeaseCounter)


class LeaseCounters(dict[str, _C]):
    """The counters of one kind of scope, by name. A lookup creates a missing counter.

    Unused counters are removed only between entries, because they record the entry's grants.
    """

    __slots__ = ("_created", "_gates", "_kind", "_rotation")

    def __init__(self, kind: ScopeKind, gates: Mapping[Scope, ScopeLimits]) -> None:
        self._kind, self._gates = kind, gates
        self._rotation: deque[str] = deque()  # all names, in the order of their next check
        self._created = 0  # since the last check

    def __missing__(self, name: str) -> _C:
        scope = self._kind, name
        counter = self[name] = self._new(scope, self._gates.get(scope))
        self._rotation.append(name)
        self._created += 1
        return counter

    def remove_unused(self) -> None:
        """Checks two counters for each new one, so unused ones cannot accumulate."""
        for _ in range(min(2 * self._created, len(self))):
            name = self._rotation.popleft()
            if not self._remove_if_unused(name):
                self._rotation.append(name)
        self._created = 0

    def _new(self, scope: Scope, gate: ScopeLimits | None) -> _C:
        return cast(_C, LeaseCounter(scope, gate))

    def _remove_if_unused(self, name: str) -> bool:
        if self[name].held or self[name].gate:
            return False
        del self[name]
        return True


class NamespaceCounters(LeaseCounters[NamespaceCounter]):
    """The counters of namespaces. Their shelves are in `usage` for as long as they exist."""

    __slots__ = ("_usage",)

    def __init__(self, gates: Mapping[Scope, ScopeLimits], usage: Usage) -> None:
        super().__init__(ScopeKind.NAMESPACE, gates)
        self._usage = usage

    def _new(self, scope: Scope, gate: ScopeLimits | None) -> NamespaceCounter:
        name = scope[1]
        finished = self._usage.finished[name] = Shelf(name)
        outputs = self._usage.outputs[name] = Shelf(name)
        return NamespaceCounter(scope, gate, finished=finished, outputs=outputs)

    def _remove_if_unused(self, name: str) -> bool:
        if self[name].references or not super()._remove_if_unused(name):
            return False
        self._usage.finished.remove(name)
        self._usage.outputs.remove(name)
        return True


def key_scope(job: str, spec: JobSpec) -> Scope | None:
    """The concurrency key that runs of a definition hold, if any."""
    if not spec.concurrency_key:
        return None
    return ScopeKind.KEY, key_name(job, spec)


def key_name(job: str, spec: JobSpec) -> str:
    return f"{namespace_of(job)}/{spec.concurrency_key}"
