"""Keeps the archived runs of jobs that a restore has lost, because they are newer than its backup.

Those runs are the only record that the work was done. The archive serves and keeps a job's runs
only while the state knows the job, and the backup cannot know these. So the leader, which finds
them in its archive, records each like a job that was deleted with its runs kept.

Until then, every node leaves the runs alone. A record outlasts the erasure of its runs, so that a
node which has missed both entries does not take the job for one that is yet to be recorded.
"""

from tocsin_node.core.command import KeepLostJob
from tocsin_node.core.model import namespace_of
from tocsin_node.core.result import Applied
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.state import State


def is_lost(state: State, *, create_ms: int, last_change_ms: int) -> bool:
    """Whether everything that is known of a job lies between the latest backup and its restore."""
    restored = state.restored
    if restored is None or not restored.backup_time_ms:
        return False
    return restored.backup_time_ms < create_ms and last_change_ms < restored.time_ms


def is_decided(state: State, name: str, uid: int) -> bool:
    """Whether a lost job has been recorded, or its namespace's history has been erased since."""
    erasures = state.removed.of(f"{namespace_of(name)}/")
    return state.removed.knows(name, uid) or any(uid < each.uid for each in erasures)


def keep(state: State, command: KeepLostJob) -> Applied:
    if state.removed.has_room and not is_decided(state, command.name, command.uid):
        state.removed.put(Removed(command.name, command.uid, state.time_ms, is_lost=True))
    return Applied()
