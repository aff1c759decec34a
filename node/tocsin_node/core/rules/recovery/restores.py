"""Keeps the work from before a restore apart from the work after it.

The lost cluster may have run any time up to the restore, under the idempotency key that the time
gets again. A handler skips a key that it knows, so work that is added to such a run would be lost.
"""

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.cluster_records import Restored
from tocsin_node.core.model import PauseCause, ScopeKind
from tocsin_node.core.store.state import State

_NO_CLOCK = "none"  # `TimeBase.source` while cluster time is unknown


def time_ms(state: State) -> int:
    """The time up to which work may have run before the latest restore; 0 if there was none."""
    if state.restored is None or state.schema < schemas.SPLITS_AT_RESTORE:
        return 0
    return state.restored.time_ms


def separates(state: State, earlier_ms: int, later_ms: int) -> bool:
    return 0 < earlier_ms <= time_ms(state) < later_ms


def correct_time(state: State, stamp_ms: int) -> None:
    """Dates a restore that was logged while cluster time was unknown or provisional."""
    base, restored = state.base, state.restored
    if restored is None or base is None:
        return
    if state.is_time_provisional:
        is_undated = base.time_ms <= time_ms(state)
    else:
        is_undated = base.source == _NO_CLOCK and base.time_ms == time_ms(state)
    if is_undated and time_ms(state) < stamp_ms:
        state.restored = replace(restored, time_ms=stamp_ms)


def date_backup(state: State, time_ms: int) -> None:
    """Stores the time of the backup, if the current entry has logged its restore."""
    if state.restored and state.restored.index == state.index:
        state.restored = replace(state.restored, backup_time_ms=time_ms)


def is_in_review(state: State, queue: str) -> bool:
    """Whether a restore still pauses a queue."""
    gate = state.gates.get((ScopeKind.QUEUE, queue))
    return gate is not None and gate.paused and gate.cause is PauseCause.RESTORE


def is_time_unknown(state: State) -> bool:
    return state.base is not None and state.base.source == _NO_CLOCK


def inherit(state: State, restore_time_ms: int) -> None:
    """Gives a shard that was added after a restore its time, when a namespace arrives."""
    if restore_time_ms and state.restored is None:
        state.restored = Restored(0, restore_time_ms, 0, ())
