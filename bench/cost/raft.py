"""Runs the real Raft engine in virtual time, with stand-ins for its links and its disk's syncs."""

import asyncio
import dataclasses
import socket
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pysyncobj.transport

from tocsin_node.raft import _frames
from tocsin_node.raft._frames import Message
from tocsin_node.raft.engine import Engine
from tocsin_node.raft.members import Members, PeerNode
from tocsin_node.raft.options import RaftOptions
from tocsin_node.raft.transport import Identity

LINK_S = 0.000_2  # in one direction
SYNC_S = 0.001
SEGMENT_BYTES = 1024 * 1024  # the default would take time to allocate

_transport: Any = pysyncobj.transport


class Group:
    """Builds the engines of one cluster.

    Attributes:
        messages: how many the nodes have sent each other, by type.
        syncs: how many each node has requested.
    """

    def __init__(self, folder: Path) -> None:
        self.messages = Counter[str]()
        self.syncs = Counter[str]()
        self.links: dict[str, _Links] = {}
        self._folder = folder

    def engine(self, *, node_id: str, options: RaftOptions, **given: Any) -> Engine:
        """Takes the arguments of `Engine`."""
        options = dataclasses.replace(
            options, segment_bytes=SEGMENT_BYTES, disk_reserve_bytes=0, disk_margin_bytes=0
        )
        given["data_dir"] = self._folder / node_id
        given["new_syncer"] = lambda: _Syncer(self, node_id)
        given["new_links"] = lambda **arguments: _Links(self, **arguments)
        return Engine(node_id=node_id, options=options, **given)


class _Syncer:
    """Syncs nothing, and reports that after `SYNC_S`."""

    def __init__(self, group: Group, node_id: str) -> None:
        self._group, self._node_id = group, node_id
        self._reader, self._writer = socket.socketpair()
        self._timer: asyncio.TimerHandle | None = None
        self._is_done = False

    def attach(self, fd: int, folder: Path) -> None:
        pass

    def request(self) -> None:
        self._group.syncs[self._node_id] += 1
        self._timer = asyncio.get_running_loop().call_later(SYNC_S, self._finish)

    def _finish(self) -> None:
        self._is_done = True
        self._writer.send(b".")

    def take(self) -> bool:
        was_done, self._is_done = self._is_done, False
        if was_done:
            self._reader.recv(1)
        return was_done

    def wait(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.take()

    def fileno(self) -> int:
        return self._reader.fileno()

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


class _Links(_transport.Transport):  # type: ignore[misc]
    """Stands in for `Transport`. Messages are encoded as usual, and arrive after `LINK_S`."""

    # The engine sets these.
    receive: Callable[[PeerNode, Message], None]
    outgoing: Callable[[PeerNode, Message], bool]

    def __init__(
        self, group: Group, *, members: Members, identity: Identity, schema: int, **_: Any
    ) -> None:
        super().__init__(None, members.own, [])
        self.loop = asyncio.get_running_loop()
        self.schemas = dict.fromkeys(members, schema)
        self.held_schemas: dict[str, int] = {}
        self.rejoining: set[str] = set()
        self.mismatches: dict[str, str] = {}
        self._group, self._members, self._identity = group, members, identity
        self._id = str(members.own.id)

    def start(self) -> None:
        for other in self._group.links.values():
            self.loop.call_soon(self._connect, other)
            self.loop.call_soon(other._connect, self)
        self._group.links[self._id] = self

    def introduce_as(self, identity: Identity) -> None:
        self._identity = identity

    def _connect(self, other: _Links) -> None:
        peer, identity = self._members.node(other._id), other._identity
        hello = dataclasses.asdict(identity.name) | dataclasses.asdict(identity.incarnation)
        self.check_hello(peer, hello | {"rejoining": False} | other.hello_fields(self._id))
        self.on_link(peer, identity.incarnation)
        self.on_accepted(peer)
        self._onNodeConnected(peer)

    def send(self, node: PeerNode, message: Message) -> bool:
        if self.outgoing(node, message):
            self._group.messages[message["type"]] += 1
            frame = _frames.encode(message)[_frames.LENGTH.size :]
            self.loop.call_later(LINK_S, self._group.links[node.id]._take, self._id, frame)
        return True

    def _take(self, source: str, frame: bytes) -> None:
        self.receive(self._members.node(source), _frames.decode(frame))

    def has_room(self, node: PeerNode) -> bool:
        return self.is_linked(node)

    def is_linked(self, node: PeerNode) -> bool:
        return node.id in self._group.links
