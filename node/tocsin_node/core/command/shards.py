"""Commands that add shards, place namespaces and move them."""

from typing import Annotated, ClassVar

from tocsin_node.core.access import AccessEvent
from tocsin_node.core.command.base import Command
from tocsin_node.core.compat import Since
from tocsin_node.core.copies import Row
from tocsin_node.core.movement import ExclusiveKind, MoveState, Step
from tocsin_node.core.relay import Position, Relayed
from tocsin_node.core.sharding import ShardState


class ShardCommand(Command, frozen=True):
    """Base of the commands that one shard may propose to another. Each is safe to repeat."""

    schema: ClassVar[int] = 6


class AddShard(ShardCommand, frozen=True, tag=130):
    """Records a new shard in the home shard. Its id is the highest so far plus one."""

    id: int
    port_offset: int


class SetShardState(ShardCommand, frozen=True, tag=131):
    id: int
    state: ShardState


class FoundShard(ShardCommand, frozen=True, tag=132):
    """Gives a new shard its id, before it serves any request."""

    id: int
    port_offset: int


class KeepEvents(ShardCommand, frozen=True, tag=187):
    """Stores in the home shard the next part of the access log of a shard that is being removed."""

    schema: ClassVar[int] = 7

    shard: int
    events: tuple[AccessEvent, ...]  # oldest first


class RelayEvents(ShardCommand, frozen=True, tag=188):
    """Delivers another shard's events to the home shard's subscriptions to all namespaces."""

    schema: ClassVar[int] = 7

    shard: int
    events: tuple[Relayed, ...]  # oldest first


class ConfirmRelayed(ShardCommand, frozen=True, tag=189):
    """Removes the events up to `position` from a shard's outbox, once the home shard has them."""

    schema: ClassVar[int] = 7

    position: Position


class RecordOldWorkers(ShardCommand, frozen=True, tag=180):
    """Records in the home shard that workers without shard support serve these queues."""

    queues: tuple[str, ...]


class CopyRows(ShardCommand, frozen=True, tag=185):
    """Updates a shard's copy of the tables that the home shard shares with all shards.

    It also updates `Copied` (see core/copies.py), which records how recent the copy is.
    """

    revision: int  # the command is rejected unless the copy has this revision
    version: int  # the home shard's log index as of which the rows were read
    newest: int
    rows: tuple[Row, ...]
    last: bool  # True for the final batch, after which the copy is complete


class CopyChecked(ShardCommand, frozen=True, tag=186):
    """Records that a term's leader has fetched the newest reachable copy of the shared tables."""

    term: int


class PlaceNamespace(ShardCommand, frozen=True, tag=135):
    """Records in the home shard which shard a new namespace is assigned to."""

    namespace: str
    # The requested shard. Ignored if the namespace already has data in the home shard, or a fence
    # prefix ties it to a shard.
    shard: int


class AdoptNamespace(ShardCommand, frozen=True, tag=136):
    """Makes this shard the owner of a namespace that the home shard has assigned to it."""

    namespace: str
    epoch: int


class CloseQueue(ShardCommand, frozen=True, tag=137):
    """Stops further namespaces from using a queue, while one shard is chosen to enforce its limit.

    See rules/sharding/anchors.py.
    """

    queue: str


class OpenQueue(ShardCommand, frozen=True, tag=138):
    """Lets further namespaces use a queue again, after `CloseQueue`.

    From then on, only the shard that owns `namespace` may use the queue. If `namespace` is None,
    the queue keeps the `Anchor` that it had before it was closed.
    """

    queue: str
    closed_index: int
    namespace: str | None = None  # empty: nobody uses the queue


class BeginExclusive(ShardCommand, frozen=True, tag=155):
    """Takes the lock that moves, tzdata updates, backups and shard removals share.

    The lock is held until `EndExclusive` or the timeout.
    """

    kind: ExclusiveKind
    holder: str
    timeout_ms: int


class EndExclusive(ShardCommand, frozen=True, tag=156):
    kind: ExclusiveKind
    holder: str


class BeginMove(ShardCommand, frozen=True, tag=157):
    """Records a new move in the home shard. Its log index becomes the move's id, or epoch."""

    namespaces: tuple[str, ...]
    source: int
    target: int
    force: bool = False
    ties: tuple[tuple[str, str], ...] = ()
    job_count: int = 0


class ReportMove(ShardCommand, frozen=True, tag=158):
    """Records in the home shard the state of a move, as its source shard has decided it."""

    epoch: int
    state: MoveState
    message: str
    ended: bool


class BeginDeparture(ShardCommand, frozen=True, tag=159):
    """Starts a move on its source shard, whose leader drives the move from then on."""

    epoch: int
    namespaces: tuple[str, ...]
    target: int
    force: bool = False


class AdvanceDeparture(ShardCommand, frozen=True, tag=160):
    """Takes a move's next step on its source shard.

    The command is rejected unless `tries` equals `Departure.tries`, so that a delayed step from an
    earlier try changes nothing.
    """

    epoch: int
    step: Step
    tries: int
    jobs: Annotated[tuple[str, ...], Since(7)] = ()  # for `Step.PURGING`: the jobs to delete next


class AbortDeparture(ShardCommand, frozen=True, tag=161):
    epoch: int
    message: str
    by_request: bool = False


class BeginArrival(ShardCommand, frozen=True, tag=162):
    """Records on the target shard that a move to it has begun."""

    epoch: int
    namespaces: tuple[str, ...]
    source: int


class StagePiece(ShardCommand, frozen=True, tag=163):
    """Stores the next piece of a move's data on the target shard. Piece 0 restarts the copy."""

    epoch: int
    number: int
    piece: bytes


class VerifyArrival(ShardCommand, frozen=True, tag=164):
    """Checks a move's copied data on the target shard, and reserves room for it."""

    epoch: int
    digest: bytes


class ActivateArrival(ShardCommand, frozen=True, tag=165):
    """Installs the next part of a move's data, once the source has given up the namespaces."""

    epoch: int
    seal_time_ms: int
    quiet_time_ms: int


class DiscardArrival(ShardCommand, frozen=True, tag=166):
    """Deletes a move's copied data on the target shard, once the source has aborted."""

    epoch: int
    source: int


class RecordActivity(ShardCommand, frozen=True, tag=66):
    """Records in the home shard when tokens were used and a backup was taken. Times only rise."""

    schema: ClassVar[int] = 8

    token_uses: tuple[tuple[str, int], ...] = ()  # token ids and times
    backup_time_ms: int = 0
