"""Records moves in the home shard, and updates its directory when a move succeeds.

The directory lists the shard of each namespace.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from tocsin_node.core.access import ADMIN_NAMESPACE
from tocsin_node.core.command import BeginMove, ReportMove
from tocsin_node.core.movement import NAMESPACES_MAX, Move, MoveState
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.sharding import exclusive, fence_ties
from tocsin_node.core.sharding import HOME, Placement, ShardState
from tocsin_node.core.store.state import State


def shard_of(state: State, namespace: str) -> int:
    """The shard that home's directory lists for a namespace; home if it was never placed."""
    placement = state.sharding.directory.get(namespace)
    return HOME if placement is None else placement.shard


def target_refusal(state: State, target: int) -> Rejected | None:
    shard = state.sharding.shard(target)
    if shard is None:
        return Rejected(
            Reason.SHARD_NOT_FOUND, f"there is no shard {target}; see tocsin shard list"
        )
    if shard.state is not ShardState.ACTIVE:
        return Rejected(Reason.SHARD_REFUSED, f"shard {target} is still being founded")
    return None


def is_repeat(move: Move, namespaces: Iterable[str], target: int) -> bool:
    """Whether an unfinished move already does what a request asks for."""
    is_on_course = move.state in (MoveState.RUNNING, MoveState.MOVED)
    return is_on_course and move.target == target and set(namespaces) <= set(move.namespaces)


def begin(state: State, command: BeginMove) -> Result:
    """Records a new move, and returns its epoch."""
    running = state.moves.unfinished()
    if running is not None and is_repeat(running, command.namespaces, command.target):
        return Applied(running.epoch, repeated=True)
    if (refused := cannot_begin(state, command)) is not None:
        return refused
    for placement in filter(None, map(state.sharding.directory.get, command.namespaces)):
        # Reject the move if this same log entry assigned the namespace to its shard. Both changes
        # would have the same epoch (log index), so shards could not tell which is newer.
        if placement.epoch == state.index:
            return _just_placed(placement.namespace)
    for namespace in command.namespaces:
        if namespace not in state.sharding.directory:
            # Record the namespace as being in the home shard. Otherwise its first write could place
            # it on a shard that is neither the source nor the target of the move.
            state.sharding.put(Placement(namespace, HOME, 0))
    what = command.namespaces, command.source, command.target, command.force
    state.moves.put(Move(state.index, *what, command.ties, command.job_count, state.time_ms))
    # `exclusive` is the lock that keeps a move from overlapping with a backup, tzdata update or
    # shard removal. `cannot_begin` found it free, so any record left here has expired.
    state.moves.exclusive = None
    return Applied(state.index)


def cannot_begin(state: State, command: BeginMove) -> Rejected | None:
    if state.sharding.shard_id != HOME or command.source == command.target:
        return Rejected(Reason.SHARD_REFUSED, "a move begins at home and needs two shards")
    if not 0 < len(command.namespaces) <= NAMESPACES_MAX:
        return Rejected(
            Reason.SHARD_REFUSED,
            f"a move takes 1 to {NAMESPACES_MAX} namespaces, including the tied ones",
        )
    if state.access.is_admin_closed and ADMIN_NAMESPACE in command.namespaces:
        return Rejected(
            Reason.SHARD_REFUSED,
            f"namespace {ADMIN_NAMESPACE} is for subscriptions to all namespaces, and stays in the "
            "home shard",
        )
    if refused := target_refusal(state, command.target) or exclusive.refusal(state):
        return refused
    for namespace in command.namespaces:
        if shard_of(state, namespace) != command.source:
            return _just_placed(namespace)
    return _fence_refusal(state, command)


def _just_placed(namespace: str) -> Rejected:
    message = f"namespace {namespace} has just been placed or moved; try again"
    return Rejected(Reason.STALE_PLAN, message)


def _fence_refusal(state: State, command: BeginMove) -> Rejected | None:
    """Rejects a move that leaves behind a namespace tied to it by a fence prefix.

    The source shard looked for ties, but its copy of the prefixes may have been out of date.
    """
    groups = fence_ties.groups(fence_ties.overlaps(state.access.namespaces.values()))
    moved = frozenset(command.namespaces)
    for other, group in groups.items():
        is_left_behind = other not in moved and not moved.isdisjoint(group)
        if is_left_behind and fence_ties.located(state, other) == command.source:
            message = f"a fence prefix has just tied namespace {other} to the move; try again"
            return Rejected(Reason.STALE_PLAN, message)
    return None


def report(state: State, command: ReportMove) -> Result:
    move = state.moves.unfinished()
    if move is None or move.epoch != command.epoch:
        return Applied(repeated=True)
    if command.state is MoveState.MOVED:
        for namespace in move.namespaces:
            state.sharding.put(Placement(namespace, move.target, move.epoch))
    end_ms = state.time_ms if command.ended else None
    state.moves.put(replace(move, state=command.state, message=command.message, end_time_ms=end_ms))
    return Applied()
