"""Conditions that need an operator's attention, collected from every part of a node.

`tocsin cluster status`, the `tocsin_alarms` metric and the leader's log all read this one list.
Alarms are computed on demand, so each one clears as soon as its cause is gone.
"""

from collections.abc import Awaitable, Callable, Iterable

AlarmSource = Callable[[], Iterable[str]]


class Alarms:
    """The alarm sources of one node, by kind."""

    def __init__(self) -> None:
        self._sources: dict[str, tuple[AlarmSource, bool]] = {}
        # Returns the kind and text of each; only subscriptions to alarms need them.
        self.of_other_shards: Callable[[], Awaitable[list[tuple[str, str]]]] | None = None

    def add(self, kind: str, source: AlarmSource, *, leader_only: bool = False) -> None:
        """Sets the source of one kind of alarm, replacing any earlier one.

        Args:
            kind: the metric's `kind` label.
            source: returns one sentence per active alarm. It runs often on the event loop, so it
                must be cheap. Keep the text stable: the log treats a new text as a new alarm.
            leader_only: ignore the source while this node is not the leader.
        """
        self._sources[kind] = (source, leader_only)

    def by_kind(self, *, leads: bool) -> dict[str, list[str]]:
        """The active alarms of every kind, including kinds that have none."""
        return {
            kind: list(source()) if leads or not leader_only else []
            for kind, (source, leader_only) in self._sources.items()
        }

    def active(self, *, leads: bool) -> list[str]:
        """All active alarms, in the order their sources were added."""
        return [alarm for alarms in self.by_kind(leads=leads).values() for alarm in alarms]
