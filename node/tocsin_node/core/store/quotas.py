"""Counts the waiting runs of the namespaces that have a pending-run quota."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.model import Run, namespace_of


class PendingQuotas:
    """An index that is brought up to date between entries, so it costs nothing without quotas.

    During an entry it counts the runs that waited before it, and those that it has admitted.
    """

    def __init__(self) -> None:
        self._limits: dict[str, int] = {}
        self._waiting: dict[str, dict[str, None]] = {}  # run names, by namespace

    def reached(self, name: str) -> int:
        """The quota of the namespace of a job or run if it is used up, otherwise 0."""
        namespace = namespace_of(name)
        limit = self._limits.get(namespace, 0)
        return limit if limit and len(self._waiting[namespace]) >= limit else 0

    def admit(self, run: str) -> None:
        if self._waiting and (names := self._waiting.get(namespace_of(run))) is not None:
            names[run] = None

    def update(self, changed: Mapping[str, Run | None]) -> None:
        for name, run in changed.items() if self._waiting else ():
            if (names := self._waiting.get(namespace_of(name))) is None:
                continue
            if run is not None and run.stage.lease is None and run.stage.end_time_ms is None:
                names[name] = None
            else:
                names.pop(name, None)

    def configure(self, policies: Iterable[NamespacePolicy], waiting: Iterable[str]) -> None:
        """Adopts the quotas. Scans the waiting runs only if a namespace had none before."""
        self._limits = {
            each.name: each.max_pending_runs for each in policies if each.max_pending_runs
        }
        new = tuple(f"{name}/" for name in self._limits if name not in self._waiting)
        self._waiting = {name: self._waiting.get(name, {}) for name in self._limits}
        for name in waiting if new else ():
            if name.startswith(new):
                self.admit(name)
