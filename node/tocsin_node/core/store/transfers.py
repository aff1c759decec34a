"""Stores the data of namespaces that are being moved to this shard.

It also records when moves kept each namespace from starting runs.
"""

from typing import Annotated

import msgspec

from tocsin_node.core.compat import Since
from tocsin_node.core.model import Record

Halt = tuple[int, int]  # start and end of a period in which a move stopped a namespace


class Manifest(Record, frozen=True):
    """Describes the data of a move, so that the target shard can decide whether to accept it.

    The source shard sends it as the last piece.
    """

    namespaces: tuple[str, ...]
    schema: int
    index: int  # the source shard's log index; no index in the data is higher
    tzdata: str
    zones: tuple[str, ...]  # the time zones that the moved data uses
    sections: tuple[str, ...]
    amounts: dict[str, int]  # usage by resource name, for the limits that reject additions
    gates: int
    hosts: int
    operations: tuple[int, ...]  # ids of bulk operations and reruns
    restore_time_ms: Annotated[int, Since(8)] = 0  # see rules/recovery/restores.py
    outages: Annotated[tuple[tuple[int, int], ...], Since(9)] = ()  # see rules/recovery/outages.py


class Transfer(Record, frozen=True):
    """How far this shard has come in receiving and installing the data of one move."""

    epoch: int
    count: int = 0  # how many pieces have been received
    digest: bytes = b""
    manifest: Manifest | None = None  # set once the received data is verified
    is_installing: bool = False
    piece: int = 0  # installing continues in the piece with this number, at byte `offset`
    offset: int = 0
    # Old id to new id, for arriving bulk operations whose id is already used on this shard.
    new_ids: dict[int, int] = msgspec.field(default_factory=dict)


class Transfers:
    """The data that is moving into this shard. It is empty unless a move has ever begun.

    Attributes:
        incoming: the progress of each arriving copy, by the epoch (id) of its move.
        pieces: the received data that is not installed yet, by epoch and piece number.
        halts: by namespace, the last periods in which a move stopped it, oldest first.
        is_installing: whether any copy is partly installed. Eviction then waits.
        installed_index: the index of the last log entry in which this process installed jobs.
        purging: a cache of the jobs still to delete, for each namespace that has moved away.
    """

    __slots__ = ("halts", "incoming", "installed_index", "is_installing", "pieces", "purging")

    def __init__(self) -> None:
        self.incoming: dict[int, Transfer] = {}
        self.pieces: dict[tuple[int, int], bytes] = {}
        self.halts: dict[str, tuple[Halt, ...]] = {}
        self.is_installing = False
        self.installed_index = 0
        self.purging: dict[str, list[str]] = {}

    def put(self, transfer: Transfer) -> None:
        self.incoming[transfer.epoch] = transfer
        self.is_installing |= transfer.is_installing

    def drop(self, epoch: int) -> None:
        """Removes a copy, if there is one, with its pieces."""
        if (transfer := self.incoming.pop(epoch, None)) is not None:
            for number in range(transfer.piece, transfer.count):
                self.pieces.pop((epoch, number), None)
            self.is_installing = any(each.is_installing for each in self.incoming.values())

    def load_piece(self, row: tuple[tuple[int, int], bytes]) -> None:
        self.pieces[row[0]] = row[1]

    def load_halts(self, row: tuple[str, tuple[Halt, ...]]) -> None:
        self.halts[row[0]] = row[1]
