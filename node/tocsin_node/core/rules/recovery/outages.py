"""Records the periods in which no leader worked, so that they count against no `needs_timeout`.

An outage begins with the last entry before it, unless the new leader knows a later time at which
the cluster still worked. Safe mode is an outage too.
"""

from collections.abc import Iterable

from tocsin_node.core import schemas
from tocsin_node.core.model import ScopeKind
from tocsin_node.core.rules.sharding import halts
from tocsin_node.core.store.state import State

OUTAGES_MAX = 32  # Beyond this, the two oldest are joined, with the time between them.
SAFE_MODE = ScopeKind.QUEUE, "tocsin-safe-mode"


def record(state: State, periods: Iterable[tuple[int, int]]) -> None:
    if state.schema < schemas.OUTAGES:
        return
    kept: list[tuple[int, int]] = []
    for from_ms, until_ms in sorted((*state.outages, *periods)):
        if kept and from_ms <= kept[-1][1]:
            kept[-1] = kept[-1][0], max(kept[-1][1], until_ms)
        elif from_ms < until_ms:
            kept.append((from_ms, until_ms))
    while len(kept) > OUTAGES_MAX:
        kept[:2] = [(kept[0][0], kept[1][1])]
    state.outages = tuple(kept)


def record_safe_mode(state: State) -> None:
    """Records the time since the restore, if the current entry has ended safe mode."""
    if state.restored and SAFE_MODE in state.changed_gates:
        gate = state.gates.get(SAFE_MODE)
        if gate is None or not gate.paused:
            record(state, [(state.restored.time_ms, state.time_ms)])


def uptime_ms(state: State, from_ms: int) -> int:
    """The time since `from_ms` that was not part of an outage."""
    lost_ms = sum(max(0, last_ms - max(first_ms, from_ms)) for first_ms, last_ms in state.outages)
    return max(0, state.time_ms - from_ms - lost_ms)


def after(state: State, from_ms: int, length_ms: int) -> int:
    """Returns the deadline `from_ms + length_ms`, extended by the outages before it."""
    return halts.extended(from_ms, length_ms, state.outages)
