"""Counts the live leases of each queue, namespace and concurrency key.

Counters are derived from the runs and are not replicated. A job's counter is its `RunIndex`.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from tocsin_node.core.model import JobSpec, Scope, ScopeKind, ScopeLimits, namespace_of


class LeaseCounter(msgspec.Struct, gc=False, eq=False):
    """The live leases of one scope."""

    scope: Scope
    gate: ScopeLimits | None
    held: int = 0
    granted_index: int = 0  # log index of the newest grant
    alone_index: int = 0  # log index of the newest grant under a limit of one
    # Namespaces only:
    waiting: int = 0  # runs in PENDING or RETRY_WAIT
    failed: int = 0  # dead letters
    references: int = 0  # from run indexes, which keep the counter alive


class LeaseCounters(dict[str, LeaseCounter]):
    """The counters of one kind of scope, by name. A lookup creates a missing counter.

    Unused counters are removed only between entries, because they record the entry's grants.
    """

    __slots__ = ("_gates", "_kind", "maybe_unused")

    def __init__(self, kind: ScopeKind, gates: Mapping[Scope, ScopeLimits]) -> None:
        self._kind, self._gates = kind, gates
        self.maybe_unused: list[str] = []

    def __missing__(self, name: str) -> LeaseCounter:
        scope = self._kind, name
        counter = self[name] = LeaseCounter(scope, self._gates.get(scope))
        self.maybe_unused.append(name)
        return counter

    def release(self, name: str) -> None:
        counter = self[name]
        counter.held -= 1
        if not counter.held:
            self.maybe_unused.append(name)

    def remove_unused(self) -> None:
        for name in self.maybe_unused:
            counter = self.get(name)
            if counter is not None and not (counter.held or counter.references or counter.gate):
                del self[name]
        self.maybe_unused.clear()


def key_scope(job: str, spec: JobSpec) -> Scope | None:
    """The concurrency key that runs of a definition hold, if any."""
    if not spec.concurrency_key:
        return None
    return ScopeKind.KEY, key_name(job, spec)


def key_name(job: str, spec: JobSpec) -> str:
    return f"{namespace_of(job)}/{spec.concurrency_key}"
