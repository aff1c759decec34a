"""The member list and quorum size of a Raft group.

The engine creates one `Members` object. Everything that lists or counts nodes reads that object
when it needs the answer and keeps no copy.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import pysyncobj.node

from tocsin_node.raft.configuration import Configuration

_node: Any = pysyncobj.node  # The library has no type annotations.


class PeerNode(_node.Node):  # type: ignore[misc]
    """A member of the group: its node id, and its address `host:port`.

    There is one object per member, so it compares and hashes by identity, and `id` is a plain
    attribute. PySyncObj's own `__eq__`, `__hash__` and `id` are written in Python, which is too
    slow for the dozens of calls in each commit.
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

    Iteration yields every node id in configuration order. It always includes this node, although a
    joining node is absent from the older configurations that it replays.

    Args:
        nodes: the founders.
        listed: addresses from the local cluster file, by node id and listener. They override the
            addresses stored in the log. Otherwise a cluster could not elect a leader after all of
            its addresses had changed.

    Attributes:
        own: this node.
        configuration: the member list in force. Its log entry may be uncommitted.
        committed: the latest member list that is known to be committed.
        peers: the other members, including a learner.
        voters: ids of the members that count towards the quorum. That includes a rejoining member,
            although it cannot vote yet.
        voting_peers: the other voters.
        quorum: the size of a majority of the voters.
        alone: whether this node is the only voter.
        listeners: called after `configuration` or `committed` has changed.
    """

    def __init__(
        self,
        node_id: str,
        nodes: Iterable[PeerNode],
        listed: Mapping[str, Mapping[str, str]] | None = None,
    ) -> None:
        self._known = {node.id: node for node in nodes}
        self._listed = {id_: {"raft": node.address} for id_, node in self._known.items()}
        self._listed |= {id_: dict(addresses) for id_, addresses in (listed or {}).items()}
        self.founding = Configuration({id_: self._listed[id_] for id_ in self._known})
        self.committed = self.founding
        self.own = self.node(node_id)
        self.listeners: list[Callable[[], None]] = []
        self._addresses: dict[str, dict[str, str]] = {}
        self.use(self.founding)

    @classmethod
    def from_addresses(
        cls,
        node_id: str,
        addresses: Mapping[str, str],
        listed: Mapping[str, Mapping[str, str]] | None = None,
    ) -> Members:
        """Builds the list from a mapping of each founder's id to its Raft address."""
        return cls(node_id, (PeerNode(id_, address) for id_, address in addresses.items()), listed)

    def __iter__(self) -> Iterator[str]:
        return iter(self._nodes)

    def __len__(self) -> int:
        return len(self._nodes)

    def __getitem__(self, node_id: str) -> PeerNode:
        return self._nodes[node_id]

    def node(self, node_id: str) -> PeerNode:
        """Returns the `PeerNode` for an id, and creates one if the id is not known yet."""
        if node_id not in self._known:
            self._known[node_id] = PeerNode(node_id, "")
        return self._known[node_id]

    def other_known_nodes(self) -> list[PeerNode]:
        """Returns every other node that this process knows of, including non-members."""
        return [node for node in self._known.values() if node is not self.own]

    def is_removed(self, node_id: str) -> bool:
        """Whether a node's removal is committed.

        A node that is merely missing from the member list may have been added by a log entry that
        this node has not received yet.
        """
        return node_id in self.committed.removed

    def addresses(self, listener: str) -> Mapping[str, str]:
        """Returns each member's address for one kind of listener, such as "api", by node id.

        The returned mapping is updated in place when the members change.
        """
        return self._addresses.setdefault(listener, {})

    def quorum_value(self, own: int, of_voting_peers: Iterable[int]) -> int:
        """Returns the highest value, such as a log index, that a majority of voters has reached."""
        return sorted((own, *of_voting_peers))[-self.quorum]

    def use(self, configuration: Configuration) -> None:
        self.configuration = configuration
        self._nodes = {id_: self.node(id_) for id_ in (*configuration.addresses, self.own.id)}
        for by_id in self._addresses.values():
            by_id.clear()
        for id_, node in self._nodes.items():
            addresses = configuration.addresses.get(id_, {}) | self._listed.get(id_, {})
            node.address = addresses["raft"]
            for listener, address in addresses.items():
                self._addresses.setdefault(listener, {})[id_] = address
        self.peers = tuple(node for node in self._nodes.values() if node is not self.own)
        self.voters = configuration.voters
        self.voting_peers = tuple(node for node in self.peers if node.id in self.voters)
        self.quorum = configuration.quorum
        self.alone = self.voters == (self.own.id,)
        self._notify()

    def commit(self, configuration: Configuration) -> None:
        if configuration.index > self.committed.index:
            self.committed = configuration
            self._notify()

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()
