"""The steps of a move on its source shard, which alone decides whether to complete or abort it.

    WAITING <-> QUIET -> SEALED -> RELEASED -> PURGING -> PURGED -> ENDED
       '----------'--------'-----> ABORTED -------------------------^

Each step names the move's epoch and `Departure.tries`, so a late step from a deposed leader changes
nothing.
"""

from collections.abc import Collection

from msgspec.structs import replace

from tocsin_node.core import schemas, transfer
from tocsin_node.core.command import AbortDeparture, AdvanceDeparture, BeginDeparture
from tocsin_node.core.model import BulkOperation, WideKind, namespace_of
from tocsin_node.core.movement import MESSAGE_CHARS_MAX, Departure, MoveState, Step
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.sharding.ties import Ties
from tocsin_node.core.sharding import HOME, Ownership, Phase
from tocsin_node.core.store.state import State

ABORTABLE = (Step.WAITING, Step.QUIET, Step.SEALED)
_FOLLOWS = {
    Step.QUIET: (Step.WAITING,),
    Step.WAITING: (Step.QUIET,),
    Step.SEALED: (Step.QUIET,),
    Step.RELEASED: (Step.SEALED,),
    Step.PURGING: (Step.RELEASED, Step.PURGING),
    Step.ENDED: (Step.PURGED, Step.ABORTED),
}


def lease_count(state: State, namespaces: Collection[str]) -> int:
    return sum(each.leased for each in map(state.namespace_leases.get, namespaces) if each)


def bulk_operations(state: State, namespaces: Collection[str]) -> list[BulkOperation]:
    """The unfinished bulk operations that may change these namespaces."""
    return [
        each
        for each in state.wide_active.values()
        if each.kind is WideKind.TZDATA or namespace_of(each.subject) in namespaces
    ]


def begin(state: State, command: BeginDeparture) -> Result:
    """Starts a move on its source shard, and replaces the record of the previous move.

    The old record is no longer needed, because the home shard begins a move only after the previous
    one has ended.
    """
    last = state.moves.departure
    if last is not None and last.epoch >= command.epoch:
        return Applied(repeated=True)
    what = command.epoch, command.namespaces, command.target, command.force
    departure = Departure(*what, state.time_ms, state.time_ms)
    for namespace in command.namespaces:
        # A missing ownership record is accepted. It means that the home shard has assigned the
        # namespace to this shard, and the `AdoptNamespace` command has not arrived yet.
        held = state.sharding.ownership.get(namespace)
        if held is not None and (held.phase is not Phase.ACTIVE or held.epoch > command.epoch):
            message = f"shard {state.sharding.shard_id} does not own namespace {namespace}"
            failed = replace(departure, step=Step.ABORTED, state=MoveState.FAILED, message=message)
            state.moves.put(failed)
            return Applied()
    if state.sharding.shard_id != HOME:
        # Make this shard's later log indexes exceed the move's epoch, which is a log index of the
        # home shard. A watch that home served may resume here, so revisions must not go back.
        # `AdoptNamespace` normally ensures that, but it may not have arrived yet.
        state.sharding.raise_index(command.epoch)
    _set_phase(state, departure, Phase.ACTIVE)
    state.moves.put(departure)
    return Applied()


def advance(state: State, command: AdvanceDeparture) -> Result:
    departure, step = state.moves.departure, command.step
    if (
        departure is None
        or departure.epoch != command.epoch
        or departure.tries != command.tries
        or departure.step not in _FOLLOWS.get(step, ())
    ):
        return Rejected(Reason.STALE_PLAN, f"step {step} of move {command.epoch} is out of date")
    if step is Step.QUIET:
        departure = replace(departure, tries=departure.tries + 1, quiet_time_ms=state.time_ms)
        _set_phase(state, departure, Phase.QUIET)
    elif step is Step.WAITING:
        _resume(state, departure)
    elif step is Step.SEALED:
        if (refused := _cannot_seal(state, departure.namespaces)) is not None:
            return refused
        departure = replace(departure, seal_time_ms=state.time_ms)
        _set_phase(state, departure, Phase.SEALED)
    elif step is Step.RELEASED:
        _set_phase(state, departure, Phase.RELEASED)
    elif step is Step.PURGING:
        count = departure.purged_count
        count += transfer.purge_step(state, departure.namespaces[count], command.jobs)
        departure = replace(departure, state=MoveState.MOVED, purged_count=count)
        if count == len(departure.namespaces):
            step = Step.PURGED
    state.moves.put(replace(departure, step=step, step_time_ms=state.time_ms))
    return Applied()


def abort(state: State, command: AbortDeparture) -> Result:
    departure = state.moves.departure
    if departure is None or departure.epoch != command.epoch:
        return Rejected(Reason.STALE_PLAN, f"move {command.epoch} is not in progress")
    if departure.state in (MoveState.ABORTED, MoveState.FAILED):
        return Applied(repeated=True)
    if departure.step not in ABORTABLE:
        return Rejected(
            Reason.SHARD_REFUSED,
            f"move {command.epoch} can no longer be aborted, because its source has released the "
            "namespaces; move them back when it has ended",
        )
    if departure.step is not Step.WAITING:
        _resume(state, departure)
    state.moves.put(
        replace(
            departure,
            step=Step.ABORTED,
            step_time_ms=state.time_ms,
            state=MoveState.ABORTED if command.by_request else MoveState.FAILED,
            message=command.message[:MESSAGE_CHARS_MAX],
        )
    )
    return Applied()


def _cannot_seal(state: State, namespaces: tuple[str, ...]) -> Rejected | None:
    if lease_count(state, namespaces) or bulk_operations(state, namespaces):
        return Rejected(Reason.BLOCKED, "runs or bulk operations are in progress")
    if state.schema >= schemas.MOVES_IN_STEPS:
        # The leader checks for tied namespaces after the seal instead. That takes a scan, which the
        # leader can do in steps, whereas applying an entry blocks the event loop.
        return None
    return tie_refusal(Ties.scanned(state), namespaces)


def tie_refusal(ties: Ties, namespaces: Collection[str]) -> Rejected | None:
    """Rejects a move that would leave a tied namespace behind."""
    for namespace, why in ties.tied(namespaces).items():
        if namespace not in namespaces:
            message = f"namespace {namespace} is now tied to the move ({why}); start it again"
            return Rejected(Reason.SHARDS_TIED, message)
    return None


def _resume(state: State, departure: Departure) -> None:
    _set_phase(state, departure, Phase.ACTIVE)
    for namespace in departure.namespaces:
        transfer.excuse(state, namespace, departure.quiet_time_ms)


def _set_phase(state: State, departure: Departure, phase: Phase) -> None:
    for namespace in departure.namespaces:
        state.sharding.put(Ownership(namespace, departure.epoch, phase, departure.target))
