"""A lock in the home shard: only one move, tzdata update, backup or shard removal runs at once."""

from tocsin_node.core.command import BeginExclusive, EndExclusive
from tocsin_node.core.model import utc_text
from tocsin_node.core.movement import Exclusive, ExclusiveKind
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.store.state import State

TIMEOUT_MS_MAX = 3_600_000  # an operation that takes longer must renew the lock


def current(state: State) -> Exclusive | None:
    """The operation that holds the lock; None if there is none, or its lock has expired."""
    if (move := state.moves.unfinished()) is not None:
        return Exclusive(ExclusiveKind.MOVE, str(move.epoch), 0)
    held = state.moves.exclusive
    return held if held is not None and held.until_ms > state.time_ms else None


def refusal(state: State) -> Rejected | None:
    """Why no move, tzdata update, backup or shard removal can begin now; None if one can."""
    held = current(state)
    if held is None:
        return None
    if held.kind is ExclusiveKind.MOVE:
        message = (
            f"move {held.holder} is in progress; wait until tocsin shard moves shows that it has "
            "ended, or run tocsin shard abort"
        )
    else:
        message = (
            f"a {held.kind} is in progress; try again when it has ended "
            f"(if it was interrupted, at {utc_text(held.until_ms)})"
        )
    return Rejected(Reason.SHARD_REFUSED, message, {"operation": held.kind})


def placement_refusal(state: State) -> Rejected | None:
    """Refuses to assign a shard to a new namespace during a backup. Clients retry this error."""
    held = current(state)
    if held is None or held.kind is not ExclusiveKind.BACKUP:
        return None
    return Rejected(Reason.NAMESPACE_MOVING, "new namespaces wait until the backup has ended")


def begin(state: State, command: BeginExclusive) -> Result:
    """Takes or renews the lock. The result's `repeated` is True if the caller already held it."""
    if state.sharding.shard_id or command.kind is ExclusiveKind.MOVE:
        return Rejected(Reason.SHARD_REFUSED, f"this shard cannot record a {command.kind}")
    held = current(state)
    renews = held is not None and (held.kind, held.holder) == (command.kind, command.holder)
    if not renews and (refused := refusal(state)) is not None:
        return refused
    until_ms = state.time_ms + min(command.timeout_ms, TIMEOUT_MS_MAX)
    state.moves.put(Exclusive(command.kind, command.holder, until_ms))
    return Applied(until_ms, repeated=renews)


def end(state: State, command: EndExclusive) -> Result:
    """Releases the lock, and returns whether the caller still held it."""
    held = state.moves.exclusive
    if held is None or (held.kind, held.holder) != (command.kind, command.holder):
        return Applied(False)
    state.moves.exclusive = None
    return Applied(held.until_ms > state.time_ms)
