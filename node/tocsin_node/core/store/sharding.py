"""Stores the list of shards, the shard of each namespace, and the namespaces this shard owns."""

from tocsin_node.core.copies import Copied
from tocsin_node.core.sharding import HOME, Anchor, Ownership, Phase, Placement, Shard, ShardState

_HOME = Shard(HOME, 0, ShardState.ACTIVE)


class Sharding:
    """The replicated state of sharding. All of it is empty in a cluster without shards."""

    def __init__(self) -> None:
        self.shard_id = HOME  # a new shard learns its id from `FoundShard`
        self.index_offset = 0  # added to each log index before its entry is applied
        self.shards: dict[int, Shard] = {}  # by id; the home shard is not listed
        # Each namespace's shard. The home shard decides it; other shards' copies are only hints.
        self.directory: dict[str, Placement] = {}
        self.ownership: dict[str, Ownership] = {}
        self.anchors: dict[str, Anchor] = {}  # by queue; the home shard decides them
        # The value that `State.index` must exceed after the current log entry, as requested through
        # `raise_index`. It is reset to 0 when the entry ends.
        self.index_floor = 0
        # When a worker without shard support was last recorded, by queue, oldest first.
        self.old_workers: dict[str, int] = {}
        self.copied = Copied()
        # Counts changes to these records, so that listeners can detect one. It is not replicated.
        self.put_count = 0

    @property
    def is_sharded(self) -> bool:
        """Whether a shard was ever added."""
        return bool(self.shards)

    def shard(self, shard_id: int) -> Shard | None:
        """Returns a shard's record; None if the shard is unknown or removed."""
        shard = _HOME if shard_id == HOME else self.shards.get(shard_id)
        return None if shard is None or shard.state is ShardState.REMOVED else shard

    def live(self) -> list[Shard]:
        """Home and all shards that are not removed, by id."""
        return list(filter(None, map(self.shard, [HOME, *sorted(self.shards)])))

    def active(self) -> list[Shard]:
        """The shards that can own namespaces, by id."""
        return [shard for shard in self.live() if shard.state is ShardState.ACTIVE]

    def owns(self, namespace: str) -> bool:
        """Whether this shard owns a namespace. The home shard owns all that no other shard has."""
        record = self.ownership.get(namespace)
        if record is not None:
            return record.phase in (Phase.ACTIVE, Phase.QUIET)
        placement = self.directory.get(namespace)
        return self.shard_id == HOME and (placement is None or placement.shard == HOME)

    def holds(self, namespace: str) -> bool:
        """Whether this shard owns the namespace, or has frozen it for a move and still has it."""
        record = self.ownership.get(namespace)
        return self.owns(namespace) or (record is not None and record.phase is Phase.SEALED)

    def raise_index(self, past: int) -> None:
        """Makes `State.index` of all later entries exceed `past`, by raising `index_offset`.

        It takes effect when the current entry ends.
        """
        self.index_floor = max(self.index_floor, past)

    def hint(self, namespace: str) -> int | None:
        """The shard to ask about a namespace. None if this shard knows of no placement."""
        record, placement = self.ownership.get(namespace), self.directory.get(namespace)
        if record is not None and record.phase in (Phase.ACTIVE, Phase.QUIET, Phase.SEALED):
            return self.shard_id
        if record is not None and (placement is None or placement.epoch < record.epoch):
            return record.peer
        return None if placement is None else placement.shard

    def identity(self) -> list[tuple[int, int]]:
        """The snapshot row with this shard's id and index offset; empty if both are 0."""
        row = self.shard_id, self.index_offset
        return [row] if any(row) else []

    def load_identity(self, row: tuple[int, int]) -> None:
        self.shard_id, self.index_offset = row

    def drop_anchor(self, queue: str) -> None:
        self.put_count += self.anchors.pop(queue, None) is not None

    def put(self, record: Shard | Placement | Ownership | Anchor) -> None:
        self.put_count += 1
        if isinstance(record, Shard):
            self.shards[record.id] = record
        elif isinstance(record, Anchor):
            self.anchors[record.queue] = record
        elif isinstance(record, Placement):
            self.directory[record.namespace] = record
        else:
            self.ownership[record.namespace] = record
