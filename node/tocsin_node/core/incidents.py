"""The records of open incidents.

An incident is one cause that blocks jobs, such as a queue without workers. It is open from the
`blocked` event that reports it to a subscription until the `unblocked` event. See
rules/events/incidents.py.
"""

import enum

from tocsin_node.core.model import Incident, Record


class IncidentStep(enum.StrEnum):
    BEGIN = "begin"  # opens the incident, and sends the `blocked` event
    UPDATE = "update"  # changes `OpenIncident.keys`, and sends no event
    END = "end"  # closes the incident, and sends the `unblocked` event
    FORGET = "forget"  # removes the incident, and sends no event


class OpenIncident(Record, frozen=True):
    """The record of an open incident for one namespace whose jobs it blocks.

    Each namespace has its own record, so that the record can move to another shard with the jobs.
    """

    namespace: str
    subscription: str
    uid: int  # the subscription's uid
    incident: Incident
    # Identifies the blocking conditions that the incident reports. Only the leader parses the keys.
    keys: tuple[str, ...]


class OpenIncidents:
    """Stores the open incidents."""

    __slots__ = ("by_namespace",)

    def __init__(self) -> None:
        # The inner key is the subscription's name and the incident's id.
        self.by_namespace: dict[str, dict[tuple[str, str], OpenIncident]] = {}

    def within(self, namespace: str) -> list[OpenIncident]:
        return list(self.by_namespace.get(namespace, {}).values())

    def rows(self) -> list[OpenIncident]:
        return [part for parts in self.by_namespace.values() for part in parts.values()]

    def has(self, namespace: str, subscription: str, id_: str) -> bool:
        return (subscription, id_) in self.by_namespace.get(namespace, ())

    def put(self, part: OpenIncident) -> None:
        self.by_namespace.setdefault(part.namespace, {})[part.subscription, part.incident.id] = part

    def remove(self, namespace: str, subscription: str, id_: str) -> None:
        parts = self.by_namespace.get(namespace, {})
        if parts.pop((subscription, id_), None) is not None and not parts:
            del self.by_namespace[namespace]
