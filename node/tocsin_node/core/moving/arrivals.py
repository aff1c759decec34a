"""The steps of a move on its target shard.

The target activates or discards its copy only when the source shard has decided so, and never on a
timeout of its own.

COPYING -> VERIFIED -> INSTALLING -> ACTIVE
   '----------'------> DISCARDED
"""

from msgspec.structs import replace

from tocsin_node.core import schemas, transfer
from tocsin_node.core.command import (
    ActivateArrival,
    BeginArrival,
    DiscardArrival,
    StagePiece,
    VerifyArrival,
)
from tocsin_node.core.movement import Arrival, ArrivalStep
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.sharding import Ownership, Phase
from tocsin_node.core.store.state import State

_ABSENT = (Phase.RELEASED, Phase.ABORTED)
_UNDECIDED = (ArrivalStep.COPYING, ArrivalStep.VERIFIED)


def begin(state: State, command: BeginArrival) -> Result:
    """Records the move on its target shard.

    The namespaces' `Ownership.phase` does not change until copying starts, which may be minutes
    later.
    """
    if _arrival(state, command.epoch, *_UNDECIDED) is not None:
        return Applied(repeated=True)
    if (last := state.moves.arrival) is not None and last.epoch >= command.epoch:
        return _stale(command.epoch)
    for namespace in command.namespaces:
        held = state.sharding.ownership.get(namespace)
        is_absent = held is None or (held.phase in _ABSENT and held.epoch < command.epoch)
        if not is_absent or state.sharding.owns(namespace):
            message = f"shard {state.sharding.shard_id} already has namespace {namespace}"
            return Rejected(Reason.SHARD_REFUSED, message)
    state.moves.put(Arrival(command.epoch, command.namespaces, command.source))
    return Applied()


def stage(state: State, command: StagePiece) -> Result:
    arrival = _arrival(state, command.epoch, *_UNDECIDED)
    if arrival is None:
        return _stale(command.epoch)
    if (refused := transfer.stage(state, command.epoch, command.number, command.piece)) is not None:
        return refused
    if not command.number:
        _set_phase(state, arrival, Phase.RECEIVING)
    return Applied()


def verify(state: State, command: VerifyArrival) -> Result:
    """Checks the complete copy of the moved data against its digest.

    It does not matter which leader of the source shard sent the copy, because each read it while
    the namespaces were sealed against writes.

    From schema 7, the result is this shard's cluster time. The source waits until that is later
    than the time of the seal, because `activate` is rejected before then and cannot be afterwards.
    """
    time_ms = state.time_ms if state.schema >= schemas.ARRIVAL_TIME else None
    arrival = _arrival(state, command.epoch, *_UNDECIDED)
    if arrival is None:
        return _stale(command.epoch)
    if arrival.step is ArrivalStep.VERIFIED:
        return Applied(time_ms, repeated=True)
    if (refused := transfer.verify(state, command.epoch, command.digest)) is not None:
        return refused
    state.moves.put(replace(arrival, step=ArrivalStep.VERIFIED))
    return Applied(time_ms)


def activate(state: State, command: ActivateArrival) -> Result:
    """Installs one bounded part of the copy. The result says whether it was the last part.

    The first step also raises this shard's index offset, so that its later log indexes exceed all
    those in the copied data.
    """
    if _arrival(state, command.epoch, ArrivalStep.ACTIVE) is not None:
        return Applied(True, repeated=True)
    arrival = _arrival(state, command.epoch, ArrivalStep.VERIFIED, ArrivalStep.INSTALLING)
    if arrival is None:
        return _stale(command.epoch)
    if state.time_ms <= command.seal_time_ms:
        return Rejected(Reason.NOT_DUE, "the target's cluster time is behind the source's")
    if not transfer.install_step(state, command.epoch):
        state.moves.put(replace(arrival, step=ArrivalStep.INSTALLING))
        return Applied(False)
    _set_phase(state, arrival, Phase.ACTIVE)
    for namespace in arrival.namespaces:
        transfer.excuse(state, namespace, command.quiet_time_ms)
    state.moves.put(replace(arrival, step=ArrivalStep.ACTIVE))
    return Applied(True)


def discard(state: State, command: DiscardArrival) -> Result:
    """Aborts a move on its target shard, and deletes the copied data.

    The abort is recorded even if `BeginArrival` has not arrived, because it may still come.
    """
    last = state.moves.arrival
    if last is None or last.epoch < command.epoch:
        state.moves.put(Arrival(command.epoch, (), command.source, ArrivalStep.DISCARDED))
    elif (arrival := _arrival(state, command.epoch, *_UNDECIDED)) is not None:
        transfer.discard(state, command.epoch)
        _set_phase(state, arrival, Phase.ABORTED)
        state.moves.put(replace(arrival, step=ArrivalStep.DISCARDED))
    return Applied()


def _arrival(state: State, epoch: int, *steps: ArrivalStep) -> Arrival | None:
    arrival = state.moves.arrival
    return arrival if arrival and arrival.epoch == epoch and arrival.step in steps else None


def _stale(epoch: int) -> Rejected:
    return Rejected(Reason.STALE_PLAN, f"the target is not at this step of move {epoch}")


def _set_phase(state: State, arrival: Arrival, phase: Phase) -> None:
    for namespace in arrival.namespaces:
        state.sharding.put(Ownership(namespace, arrival.epoch, phase, arrival.source))
