"""The records with which a shard keeps its copy of the home shard's shared state."""

from __future__ import annotations

from tocsin_node.core.model import Record


class Copied(Record, frozen=True):
    """How recent a shard's copy is. Versions are log indexes of the home shard.

    Attributes:
        revision: the number of `CopyRows` applied, so that a sender can detect a concurrent one.
        version: every row is at least this recent; 0 before the first complete copy.
        newest: no row is more recent. It exceeds `version` while a copy is under way.
        checked_term: the last term whose leader has looked for a newer copy.
    """

    revision: int = 0
    version: int = 0
    newest: int = 0
    checked_term: int = 0


class Row(Record, frozen=True):
    """One encoded record of a shared table. If `data` is None, the record is to be removed."""

    table: str
    key: str
    data: bytes | None
