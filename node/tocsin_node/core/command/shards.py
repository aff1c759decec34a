"""Commands that add shards, place namespaces and move them."""

from __future__ import annotations

from typing import ClassVar

from tocsin_node.core.command.base import Command
from tocsin_node.core.copies import Row
from tocsin_node.core.movement import ExclusiveKind, MoveState, Step
from tocsin_node.core.sharding import ShardState


class ShardCommand(Command, frozen=True):
    """Base of the commands that one shard may propose to another. Each is safe to repeat."""

    schema: ClassVar[int] = 6


class AddShard(ShardCommand, frozen=True, tag=130):
    """Records a new shard at home. Its id follows the highest one so far."""

    id: int
    port_offset: int


class SetShardState(ShardCommand, frozen=True, tag=131):
    id: int
    state: ShardState


class FoundShard(ShardCommand, frozen=True, tag=132):
    """Gives a new shard its id, before it serves any request."""

    id: int
    port_offset: int


class RecordOldWorkers(ShardCommand, frozen=True, tag=180):
    """Notes at home that workers which do not know shards serve these queues."""

    queues: tuple[str, ...]


class CopyRows(ShardCommand, frozen=True, tag=185):
    """Changes a shard's copy of home's shared state. The numbers are those of `Copied`."""

    revision: int  # that the copy must have
    version: int  # of the source
    newest: int
    rows: tuple[Row, ...]
    last: bool  # the copy now equals the source


class CopyChecked(ShardCommand, frozen=True, tag=186):
    """Records that a term's leader has taken the newest copy that it could reach."""

    term: int


class PlaceNamespace(ShardCommand, frozen=True, tag=135):
    """Chooses the first shard of a namespace, at home."""

    namespace: str
    shard: int  # unless the namespace has data at home, or a fence prefix ties it to a shard


class AdoptNamespace(ShardCommand, frozen=True, tag=136):
    """Makes a shard the owner of a namespace that home has placed there."""

    namespace: str
    epoch: int


class CloseQueue(ShardCommand, frozen=True, tag=137):
    """Stops further namespaces from using a queue, while home chooses its anchor."""

    queue: str


class OpenQueue(ShardCommand, frozen=True, tag=138):
    """Gives a closed queue its anchor. Without one, it undoes the `CloseQueue`."""

    queue: str
    closed_index: int
    namespace: str | None = None  # empty: nobody uses the queue


class BeginExclusive(ShardCommand, frozen=True, tag=155):
    """Keeps moves, tzdata updates, backups and removals from starting, until it ends or lapses."""

    kind: ExclusiveKind
    holder: str
    timeout_ms: int


class EndExclusive(ShardCommand, frozen=True, tag=156):
    kind: ExclusiveKind
    holder: str


class BeginMove(ShardCommand, frozen=True, tag=157):
    """Records a move at home. The index of its entry is the epoch of all its steps."""

    namespaces: tuple[str, ...]
    source: int
    target: int
    force: bool = False
    ties: tuple[tuple[str, str], ...] = ()
    job_count: int = 0


class ReportMove(ShardCommand, frozen=True, tag=158):
    """Records at home what the source has decided."""

    epoch: int
    state: MoveState
    message: str
    ended: bool


class BeginDeparture(ShardCommand, frozen=True, tag=159):
    """Hands a move to its source, whose leader drives it from then on."""

    epoch: int
    namespaces: tuple[str, ...]
    target: int
    force: bool = False


class AdvanceDeparture(ShardCommand, frozen=True, tag=160):
    """Takes the next step on the source. `tries` is the count that the driver saw."""

    epoch: int
    step: Step
    tries: int


class AbortDeparture(ShardCommand, frozen=True, tag=161):
    epoch: int
    message: str
    by_request: bool = False


class BeginArrival(ShardCommand, frozen=True, tag=162):
    """Announces a move to its target."""

    epoch: int
    namespaces: tuple[str, ...]
    source: int


class StagePiece(ShardCommand, frozen=True, tag=163):
    """Stores the next piece of the copy on the target. Piece 0 starts it again."""

    epoch: int
    number: int
    piece: bytes


class VerifyArrival(ShardCommand, frozen=True, tag=164):
    """Checks the complete copy and reserves room for it."""

    epoch: int
    digest: bytes


class ActivateArrival(ShardCommand, frozen=True, tag=165):
    """Installs the next part of the copy. It is sent only after the source has released."""

    epoch: int
    seal_time_ms: int
    quiet_time_ms: int


class DiscardArrival(ShardCommand, frozen=True, tag=166):
    """Deletes the copy. It is sent only after the source has aborted."""

    epoch: int
    source: int
