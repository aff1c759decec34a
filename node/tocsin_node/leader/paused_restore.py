"""Pauses every queue in use before a restored cluster dispatches anything.

In safe mode, the leader's own work waits too. That mode is stored as the pause of one more queue,
so it needs no particular schema, and reaches every shard with the other queue settings.
"""

import asyncio
from collections.abc import Iterable, Iterator
from itertools import islice

from tocsin_node.core.command import PauseGate, RequestKey
from tocsin_node.core.compat import for_schema
from tocsin_node.core.model import PauseCause, ScopeKind, ScopeLimits, utc_text
from tocsin_node.core.store.state import State
from tocsin_node.raft.storage.backup import SAFE_MODE_QUEUE, SAFE_SUFFIX
from tocsin_node.replica import Replica

# The note on each queue that is paused after a restore. A backup from before schema 8
# knows that pause only by this text.
PAUSE_NOTE = "restored from a backup; review with tocsin cluster resume"
SCANNED_AT_ONCE = 2_000
PAUSED_AT_ONCE = 200
SAFE_MODE_LOOK_S = 0.1


def in_safe_mode(state: State) -> bool:
    gate = state.gates.get((ScopeKind.QUEUE, SAFE_MODE_QUEUE))
    return state.restored is not None and gate is not None and gate.paused


async def safe_mode_ended(replica: Replica) -> None:
    while in_safe_mode(replica.state):  # noqa: ASYNC110 -- rare, so polling is enough
        await asyncio.sleep(SAFE_MODE_LOOK_S)


def has_begun_pausing(state: State) -> bool:
    """Whether the last entry is from `pause_queues`. With shards, the restore itself pauses."""
    last = (gate for gate in state.gates.values() if gate.version == state.index)
    return not state.sharding.is_sharded and any(each.cause is PauseCause.RESTORE for each in last)


async def pause_queues(replica: Replica) -> None:
    """Pauses every queue that a job or an unfinished run uses.

    Call this before the restored cluster's new incarnation is logged. If this leader fails partway,
    the next one then sees that the restore is unfinished, and pauses the remaining queues.

    The commands are ordinary pauses, which also work on a backup from an older release.
    """
    state, used = replica.state, set[str]()
    queues = state.used_queues()
    while part := list(islice(queues, SCANNED_AT_ONCE)):
        used.update(part)
        await asyncio.sleep(0)
    commands = pause_commands(state, used, replica.engine.cluster_incarnation)
    while batch := list(islice(commands, PAUSED_AT_ONCE)):
        await replica.execute_many(batch, reserved=True)


def pause_commands(
    state: State, queues: Iterable[str], incarnation: str = ""
) -> Iterator[PauseGate]:
    if incarnation.endswith(SAFE_SUFFIX):
        queues = {*queues, SAFE_MODE_QUEUE}
    for name in sorted(queues):
        if note := _note(state.gates.get((ScopeKind.QUEUE, name))):
            pause = PauseGate(
                RequestKey("", b""), ScopeKind.QUEUE, name, True, note, cause=PauseCause.RESTORE
            )
            yield for_schema(pause, state.schema)


def _note(gate: ScopeLimits | None) -> str:
    """Returns the note with which to pause a queue, or "" if it is already paused indefinitely.

    An existing pause with an end time is replaced, because otherwise the queue would resume before
    an operator has reviewed the restore. `tocsin cluster resume` restores the old pause, whose end
    and note the new note shows.
    """
    if gate is None or not gate.paused:
        return PAUSE_NOTE
    if not gate.until_ms:
        return ""
    earlier = f"{PAUSE_NOTE}; was paused until {utc_text(gate.until_ms)}"
    return f"{earlier}: {gate.note}" if gate.note else earlier
