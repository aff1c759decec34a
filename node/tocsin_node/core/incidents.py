"""The records of the incidents that subscriptions have been told of; see rules/incidents.py."""

from __future__ import annotations

import enum

from tocsin_node.core.model import Incident, Record


class IncidentStep(enum.StrEnum):
    BEGIN = "begin"  # sends `blocked`
    UPDATE = "update"  # changes its keys, and sends nothing
    END = "end"  # sends `unblocked`
    FORGET = "forget"  # removes it, and sends nothing


class OpenIncident(Record, frozen=True):
    """The part of an incident that blocks the jobs of one namespace. It moves with those jobs."""

    namespace: str
    subscription: str
    uid: int  # of the subscription
    incident: Incident
    keys: tuple[str, ...]  # the conditions that it stands for; only the leader interprets them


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
