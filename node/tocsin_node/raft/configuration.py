"""A group's membership as it is stored in log entries and snapshot headers."""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

MEMBERSHIP = b"\x10"  # the first byte of a log entry that holds a configuration


class Configuration(msgspec.Struct, frozen=True):
    """The member list of a Raft group, with addresses and former members.

    Attributes:
        addresses: maps each member's id to its `host:port` addresses, keyed by the kind of
            listener, such as "raft" or "api".
        learner: the member that receives the log but has no vote; empty if there is none.
        removed: ids of former members, which are never reused.
        index: the index of the log entry that holds this configuration; 0 for the initial list of
            founders, which comes from the cluster file.
    """

    addresses: dict[str, dict[str, str]]
    learner: str = ""
    removed: tuple[str, ...] = ()
    index: int = 0

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(node_id for node_id in self.addresses if node_id != self.learner)

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1

    def with_learner(self, node_id: str, addresses: Mapping[str, str]) -> Configuration:
        return replace(self, addresses=self.addresses | {node_id: dict(addresses)}, learner=node_id)

    def promoted(self) -> Configuration:
        return replace(self, learner="")

    def without(self, node_id: str) -> Configuration:
        return replace(
            self,
            addresses={id_: kept for id_, kept in self.addresses.items() if id_ != node_id},
            learner="" if self.learner == node_id else self.learner,
            removed=(*self.removed, node_id),
        )

    def to_entry(self, index: int) -> bytes:
        return MEMBERSHIP + msgspec.msgpack.encode(replace(self, index=index))

    @classmethod
    def from_entry(cls, entry: bytes) -> Configuration:
        return msgspec.msgpack.decode(entry[1:], type=cls)
