"""Finds followers that are connected to the leader but do not store its log.

The result is used only for status and alarms. It never affects commits or elections.
"""

from dataclasses import dataclass

from tocsin_node.raft._frames import Message
from tocsin_node.raft.errors import recovery_advice

# A follower that is behind and makes no progress for this long is reported as stuck.
STUCK_S = 10.0


@dataclass
class _Follower:
    progress_at: float
    acked: int = 0
    snapshot_offset: int = 0
    rejects_acked: bool = False


def lost_data(node_id: str, loss: str) -> str:
    """Returns the status text for a node that has lost data, with advice on how to rejoin."""
    return f"its data folder is an older copy or has lost data ({loss}); {recovery_advice(node_id)}"


class ReplicationMonitor:
    """A leader's view of its followers' progress during one term. Times are in seconds."""

    def __init__(self, now: float) -> None:
        self._began_at = now
        self._followers: dict[str, _Follower] = {}

    def connected(self, node_id: str, match_index: int, now: float) -> None:
        self._followers[node_id] = _Follower(now, match_index)

    def observe(self, node_id: str, message: Message, last_index: int, now: float) -> None:
        """Updates a follower's progress from its reply to log entries or to a snapshot chunk."""
        follower = self._follower(node_id)
        if message["type"] == "snapshot_ack":
            if message["offset"] > follower.snapshot_offset:
                follower.snapshot_offset, follower.progress_at = message["offset"], now
            return
        index = message["next_node_idx"] - 1
        if message["success"] and index >= follower.acked:
            if index > follower.acked or index >= last_index:
                follower.progress_at = now
            follower.acked, follower.snapshot_offset, follower.rejects_acked = index, 0, False
        elif message["reset"] and index < follower.acked:
            follower.rejects_acked = True

    def fault(self, node_id: str, last_index: int, now: float) -> str:
        """Returns why a connected follower is not storing the log; empty if it is storing it."""
        follower = self._follower(node_id)
        if follower.rejects_acked:
            return lost_data(node_id, f"it acknowledged entry {follower.acked} and now lacks it")
        if follower.acked < last_index and now - follower.progress_at > STUCK_S:
            return f"it has stored nothing new for over {STUCK_S:g} s; check its disk and its log"
        return ""

    def _follower(self, node_id: str) -> _Follower:
        if node_id not in self._followers:
            self._followers[node_id] = _Follower(self._began_at)
        return self._followers[node_id]
