"""Stores the pieces of a move's data on the target shard, and checks that it can accept them."""

import hashlib

import msgspec
from msgspec.structs import replace

from tocsin_node.core.model import WideKind
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.definitions.zones import ZONES_MAX
from tocsin_node.core.rules.fan_out.hosts import ROSTER_MAX
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.rules.resources.limits import GATES_MAX
from tocsin_node.core.store.state import State
from tocsin_node.core.store.transfers import Manifest, Transfer
from tocsin_node.core.transfer.exporting import RESERVED
from tocsin_node.core.transfer.installing import INSTALLERS


def chain(digest: bytes, piece: bytes) -> bytes:
    """Extends a running digest, which starts empty, with one more piece."""
    return hashlib.blake2b(digest + piece, digest_size=32).digest() if piece else digest


def stage(state: State, epoch: int, number: int, piece: bytes) -> Rejected | None:
    """Stores the next piece. Piece 0 restarts the copy, unless the copy is already verified."""
    transfers = state.transfers
    if is_verified(state, epoch):
        return None
    if number == 0:
        transfers.drop(epoch)
    transfer = transfers.incoming.get(epoch) or Transfer(epoch)
    if number != transfer.count:
        if transfers.pieces.get((epoch, number)) == piece:
            return None
        return Rejected(Reason.STALE_PLAN, f"expected piece {transfer.count}, but got {number}")
    transfers.pieces[epoch, number] = piece
    transfers.put(replace(transfer, count=number + 1, digest=chain(transfer.digest, piece)))
    return None


def is_verified(state: State, epoch: int) -> bool:
    """Whether a complete copy is staged, or being installed."""
    transfer = state.transfers.incoming.get(epoch)
    return transfer is not None and transfer.manifest is not None


def verify(state: State, epoch: int, digest: bytes) -> Rejected | None:
    """Checks the staged copy and reserves room for it. After that, installing cannot fail.

    Returns:
        STALE_PLAN if the pieces must be sent again, and SHARD_REFUSED if the move must be aborted.
        If the detail has the key `schema`, the move can continue once both shards use the same
        schema.
    """
    transfers = state.transfers
    if is_verified(state, epoch):
        return None
    transfer = transfers.incoming.get(epoch)
    if transfer is None or transfer.digest != digest:
        return Rejected(Reason.STALE_PLAN, "the copy is incomplete or does not match its digest")
    last = epoch, transfer.count - 1
    try:
        manifest = msgspec.msgpack.decode(transfers.pieces[last], type=Manifest)
    except msgspec.DecodeError:
        message = _cannot_take(state, "it cannot read the copy; run the same release on all nodes")
    else:
        if manifest.schema != state.schema:
            return _other_schema(state, manifest)
        message = refusal(state, manifest)
    if message:
        return Rejected(Reason.SHARD_REFUSED, message)
    del transfers.pieces[last]
    transfers.put(replace(transfer, count=transfer.count - 1, manifest=manifest))
    return None


def refusal(state: State, manifest: Manifest) -> str:
    """Why this shard cannot accept the data that a manifest describes; "" if it can."""
    why = _incompatible(state, manifest) or _no_room(state, manifest)
    return why and _cannot_take(state, why)


def _cannot_take(state: State, why: str) -> str:
    return f"shard {state.sharding.shard_id} cannot take the move: {why}"


def discard(state: State, epoch: int) -> None:
    """Removes a received copy, and frees the room that was reserved for it.

    It does nothing once installing has begun, because an installation must be completed.
    """
    transfer = state.transfers.incoming.get(epoch)
    if transfer is not None and not transfer.is_installing:
        state.transfers.drop(epoch)


def _other_schema(state: State, manifest: Manifest) -> Rejected:
    """Rejects data written under another schema. A retry may work, as shards upgrade separately."""
    message = (
        f"shard {state.sharding.shard_id} cannot take the move: it uses schema {state.schema}, "
        f"and the source {manifest.schema}; finish the upgrade"
    )
    return Rejected(Reason.SHARD_REFUSED, message, {"schema": str(state.schema)})


def _incompatible(state: State, manifest: Manifest) -> str:
    if unknown := [name for name in manifest.sections if name not in INSTALLERS]:
        return f"it cannot read {', '.join(unknown)}; run the same release on all nodes"
    if not manifest.zones:
        return ""
    if manifest.tzdata != state.tzdata:
        return (
            f"it plans with tzdata {state.tzdata}, and the source with {manifest.tzdata}; "
            "run `tocsin cluster tzdata apply` first"
        )
    if any(each.kind is WideKind.TZDATA for each in state.wide_active.values()):
        return "it is updating its time zone rules; retry when that has finished"
    return ""


def _no_room(state: State, manifest: Manifest) -> str:
    for resource in RESERVED:
        # Data that an earlier move left on this shard will be replaced, so it counts as room.
        held = capacity.held_by(state, resource, manifest.namespaces)
        added = manifest.amounts.get(resource.name, 0) - held
        share = capacity.share(state, resource, "")
        free = max(0, share.limit - share.total - capacity.reserved(state, resource))
        if share.limit and added > free:
            advice = f"raise limits.{resource.setting} or " if resource.setting else ""
            return (
                f"it has room for {resource.amount(free)}, and needs it for "
                f"{resource.amount(added)}; {advice}choose another shard"
            )
    new_zones = sum(zone not in state.zones for zone in manifest.zones)
    for label, added, stored, most in (
        ("queues and namespaces with limits", manifest.gates, len(state.gates), GATES_MAX),
        ("hosts", manifest.hosts, len(state.roster.hosts), ROSTER_MAX),
        ("time zones", new_zones, len(state.zones), ZONES_MAX),
    ):
        if added and stored + added > most:
            return f"it would have more than {most} {label}; choose another shard"
    return ""
