"""The member list and quorum size of a Raft group.

The engine creates one `Members` object. Everything that lists or counts nodes reads that object
when it needs the answer and keeps no copy.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import pysyncobj.node

_node: Any = pysyncobj.node  # The library has no type annotations.


class PeerNode(_node.Node):  # type: ignore[misc]
    """A member of the group: its node id, and its address `host:port`.

    One object stands for each member. So it is looked up by what it is, and its id is an attribute:
    the library's own nodes run Python for both, dozens of times for each commit.
    """

    id: str = ""
    __eq__ = object.__eq__
    __ne__ = object.__ne__
    __hash__ = object.__hash__

    def __init__(self, node_id: str, address: str) -> None:
        super().__init__(node_id)
        object.__setattr__(self, "id", node_id)
        self.address = address

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0].removeprefix("[").removesuffix("]")

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])


class Members:
    """All members of a group, from the point of view of one of them.

    Iteration yields every node id, including this node's, in configuration order.

    Attributes:
        own: this node.
        peers: the other members.
        quorum: the size of a majority. A rejoining member still counts towards the total.
    """

    def __init__(self, node_id: str, nodes: Iterable[PeerNode]) -> None:
        self._nodes = {node.id: node for node in nodes}
        self.own = self._nodes[node_id]
        self.peers = tuple(node for node in self._nodes.values() if node is not self.own)
        self.quorum = len(self._nodes) // 2 + 1

    @classmethod
    def from_addresses(cls, node_id: str, addresses: Mapping[str, str]) -> Members:
        """Builds the list from a mapping of node id to Raft address."""
        return cls(node_id, (PeerNode(id_, address) for id_, address in addresses.items()))

    def __iter__(self) -> Iterator[str]:
        return iter(self._nodes)

    def __len__(self) -> int:
        return len(self._nodes)

    def __getitem__(self, node_id: str) -> PeerNode:
        return self._nodes[node_id]

    def quorum_value(self, own: int, of_peers: Iterable[int]) -> int:
        """The highest value, such as a log index, that a majority has reached."""
        return sorted((own, *of_peers))[-self.quorum]
