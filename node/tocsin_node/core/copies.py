"""The records for the tables that the home shard copies to all shards, such as access rules."""

from tocsin_node.core.model import Record


class Copied(Record, frozen=True):
    """How recent a shard's copy of the home shard's shared tables is.

    Attributes:
        revision: how many `CopyRows` commands were applied. Each names the revision that it
            expects, so that two senders cannot overwrite each other's changes.
        version: a log index of the home shard. Every copied row is at least this recent. It is 0
            before the first complete copy.
        newest: a log index of the home shard. No copied row is more recent. It exceeds `version`
            while an update of several commands is under way.
        checked_term: the last Raft term in which this shard's leader looked for a newer copy.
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
