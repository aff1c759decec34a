"""Makes all members hash their state, or take a snapshot, after the same log entry.

The hash is called a digest, and the snapshot a checkpoint.

The leader's request names the index of its last entry. Messages arrive in order, so a follower
reads the request before any later entry, and cannot have applied past that index. The request is
not written to the log. A request that is lost or comes late only leaves that member without a
digest.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from typing import Literal, Protocol

from tocsin_node.raft._frames import Message
from tocsin_node.raft.errors import SnapshotFailed
from tocsin_node.raft.members import Members, PeerNode
from tocsin_node.raft.options import StateDigest

# After computing a digest, the leader waits REUSE_FACTOR times as long as the computation took
# before it requests another.
REUSE_FACTOR = 10
_CHECKPOINTS_KEPT = 8


class Core(Protocol):
    def now(self) -> float: ...
    def is_leader(self) -> bool: ...
    def applied_index(self) -> int: ...
    def last_position(self) -> tuple[int, int]: ...
    def send(self, node: PeerNode, message: Message) -> None: ...


class Comparison:
    """Sends and serves requests to hash the state or take a snapshot at a given log index.

    Attributes:
        newest: the most recently requested digest; its value is empty until it is computed.

    Args:
        form: returns the version of the state's encoding.
        digest: starts hashing the state as it is now, and returns a future for the hash.
        checkpoint: takes a checkpoint (a periodic snapshot) at the given log index, which has just
            been applied.
        checkpoint_index: the log index of the snapshot that the node started from.
    """

    def __init__(
        self,
        core: Core,
        members: Members,
        *,
        form: Callable[[], int],
        digest: Callable[[], asyncio.Future[bytes]],
        checkpoint: Callable[[int], None],
        checkpoint_index: int,
    ) -> None:
        self.newest: StateDigest | None = None
        self._core = core
        self._members = members
        self._form = form
        self._digest = digest
        self._checkpoint = checkpoint
        # The log index at which each pending request ("digest" or "checkpoint") is to be served.
        self._wanted: dict[str, int] = {}
        self._hashing: asyncio.Future[bytes] | None = None
        self._reuse_until = 0.0
        self._checkpoints = deque([checkpoint_index], maxlen=_CHECKPOINTS_KEPT)
        self._may_realign = True

    def begin(self) -> None:
        """Asks every member to hash its state, if this node leads and no hash is recent."""
        is_busy = self._hashing is not None or "digest" in self._wanted
        if self._core.is_leader() and not is_busy and self._core.now() >= self._reuse_until:
            self._ask("digest")

    def request_checkpoint(self) -> None:
        """Asks every member to take a snapshot now, if this node leads."""
        if self._core.is_leader():
            self._may_realign = True
            self._ask("checkpoint")

    def note_checkpoint(self, index: int) -> None:
        """Records that a checkpoint (a periodic snapshot) was due after the entry at `index`."""
        self._checkpoints.append(index)
        self._may_realign = True

    def note_peer_checkpoint(self, index: int) -> None:
        """Makes all members take a snapshot together if a peer's periodic ones are out of step.

        Only the leader does this. `index` is where the peer took a checkpoint (a periodic
        snapshot), and states can be compared only at equal indexes. A node counts entries towards
        its next checkpoint from the snapshot that it received or started from, which may lie
        between the leader's checkpoints. Nodes with different `snapshot_every` settings never stay
        aligned, so the leader asks at most once for each of its own regular checkpoints.
        """
        is_known = self._checkpoints[0] < index <= self._core.applied_index()
        is_other = is_known and index not in self._checkpoints
        if is_other and self._may_realign and self._core.is_leader():
            self._may_realign = False
            self._ask("checkpoint")

    def _ask(self, purpose: Literal["digest", "checkpoint"]) -> None:
        # The request is a state_digest message with `form` (the encoding version) set to 0, so that
        # older releases ignore it. A new message type would make them close the link.
        request = {
            "type": "state_digest",
            "index": self._core.last_position()[0],
            "form": 0,
            "digest": bytes(32),
            "answer": False,
            "request": purpose,
        }
        for peer in self._members.peers:
            self._core.send(peer, dict(request))
        self.handle_request(request)

    def handle_request(self, message: Message) -> None:
        purpose, index = message["request"], message["index"]
        if purpose not in ("digest", "checkpoint"):
            return  # This kind of request comes from a newer release.
        self._wanted[purpose] = index
        if purpose == "digest":
            self.newest = StateDigest(index, self._form())
        self.reached(self._core.applied_index())

    def reached(self, index: int) -> None:
        """Takes any snapshot or state hash requested for `index`, which has just been applied."""
        if not self._wanted:
            return
        if self._is_due("checkpoint", index) and index not in self._checkpoints:
            self._checkpoints.append(index)
            self._checkpoint(index)
        if self._is_due("digest", index) and self._hashing is None:
            began = self._core.now()
            self._hashing = self._digest()
            self._hashing.add_done_callback(lambda done: self._hashed(done, index, began))

    def _is_due(self, purpose: str, index: int) -> bool:
        return self._wanted.get(purpose, index + 1) <= index and self._wanted.pop(purpose) == index

    def _hashed(self, done: asyncio.Future[bytes], index: int, began: float) -> None:
        self._hashing = None
        self._reuse_until = self._core.now() + REUSE_FACTOR * (self._core.now() - began)
        # Hashing fails with these errors only when the node is stopping.
        with contextlib.suppress(SnapshotFailed, asyncio.CancelledError):
            digest = done.result()
            if self.newest is not None and self.newest.index == index:
                self.newest = StateDigest(index, self._form(), digest)
