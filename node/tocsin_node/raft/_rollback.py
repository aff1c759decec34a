"""Detects a data folder that was replaced by an older copy, or whose journal was shortened.

Raft assumes that a node never forgets a term, a vote or an entry that it acknowledged. Each node
therefore records the progress of its peers: what each is known to have stored. When two nodes
connect, the first message in each direction (the hello) carries the state of the sender's log and
the sender's record of the receiver's progress. Both ends then make the same comparison: the node
that lost data stops, and the other one closes the link. See docs/internals/raft.md.
"""

from tocsin_node.raft._frames import LogState, Message, Progress
from tocsin_node.raft._progress import ProgressFile, describe_loss
from tocsin_node.raft.errors import WrongDataDir, recovery_advice
from tocsin_node.raft.members import PeerNode
from tocsin_node.raft.storage.datadir import DataDir
from tocsin_node.raft.storage.journal import Journal


class RollbackGuard:
    """Records what this node and each peer have stored, to detect a node that has lost data.

    Attributes:
        refused: what each refused peer has lost, by node id, until it is accepted again.

    Raises:
        WrongDataDir: the journal lacks data that this node is recorded to have stored.
    """

    def __init__(self, node_id: str, folder: DataDir, journal: Journal) -> None:
        self._id = node_id
        self._folder = folder
        self._journal = journal
        self._file = ProgressFile(folder.path)
        self._records = self._file.load()
        self.refused: dict[str, str] = {}
        own = self._record(node_id, folder.incarnation.folder, rejoining=folder.rejoining)
        if loss := describe_loss(own, self._log_state()):
            raise self._rolled_back(loss, str(self._file.path))

    @property
    def committed(self) -> int:
        """The highest index known to be committed and stored here, now or before a restart."""
        return self._records[self._id].committed

    def hello_fields(self, peer_id: str) -> Message:
        """Returns extra fields for the hello: this node's log state, and its record of the peer."""
        fields: Message = {"log": self._log_state(), "stored": self.committed}
        if peer_id in self._records:
            fields["expects"] = self._records[peer_id]
        return fields

    def check_hello(self, peer: PeerNode, hello: Message) -> str:
        """Returns a description of any data that a connecting peer has lost; empty if none.

        Raises:
            WrongDataDir: the peer's record shows that this node has lost data. The node's next
                start is refused too.
        """
        if "expects" in hello:
            self._check_own(hello["expects"], peer)
        known = self._record(peer.id, hello["folder"], rejoining=hello.get("rejoining", False))
        log: LogState | None = hello.get("log")
        if log is not None:
            if loss := describe_loss(known, log):
                self.refused[peer.id] = loss
                return loss
            _reach_term(known, log.term)
            known.committed = min(max(known.committed, hello.get("stored", 0)), log.last_index)
        self.refused.pop(peer.id, None)
        return ""

    def observe(self, peer: PeerNode, message: Message) -> None:
        """Records the term, vote or entries that a message proves its sender has stored."""
        known = self._records.get(peer.id)
        if known is None:
            return
        kind = message["type"]
        if kind == "next_node_idx":
            if _reach_term(known, message["term"]) and message["success"]:
                known.acked = max(known.acked, message["next_node_idx"] - 1)
                self._commit_acked(known)
        elif kind == "append_entries":
            _reach_term(known, message["term"])
            # A leader commits an entry of its own term only after storing it, so if the entry at
            # the commit index is from this term, the sender has stored the log up to there.
            if self._journal.term_at(message["commit_index"]) == message["term"]:
                known.committed = max(known.committed, message["commit_index"])
        elif kind in ("request_vote", "response_vote"):
            if _reach_term(known, message["term"]):
                known.voted = True
        elif kind == "ping" and "stored" in message:
            _reach_term(known, message["term"])
            known.committed = max(known.committed, message["stored"])

    def note_commit(self, commit_index: int) -> None:
        """Records which committed entries each node has stored, given this node's commit index."""
        own = self._records[self._id]
        index = min(commit_index, self._journal.durable_index)
        if index > own.committed:
            _reach_term(own, self._journal.getCurrentTerm())
            own.committed = index
            for known in self._records.values():
                self._commit_acked(known)

    def announcement(self) -> Message:
        """Builds a keep-alive ping that carries this node's term and stored commit index.

        It is sent to every peer, so that followers also learn each other's progress.
        """
        term = self._journal.getCurrentTerm()
        return {"type": "ping", "round": 0, "term": term, "stored": self.committed}

    def save(self) -> None:
        self._file.save(self._records)

    def close(self) -> None:
        self._file.close(self._records)

    def _record(self, node_id: str, folder: str, *, rejoining: bool) -> Progress:
        known = self._records.get(node_id)
        # Start a new record for a new folder or a rejoining node. A rejoining node's acks never
        # counted towards a commit, so it does no harm if the node has lost those entries.
        if known is None or known.folder != folder or rejoining:
            known = self._records[node_id] = Progress(folder)
        return known

    def _commit_acked(self, known: Progress) -> None:
        # The peer has stored committed entries up to the lower of its last ack and this node's
        # commit index. That holds only in the term of the ack, because a later leader may have
        # replaced the acknowledged entries.
        if known.term == self._journal.getCurrentTerm():
            known.committed = max(known.committed, min(known.acked, self.committed))

    def _check_own(self, expected: Progress, peer: PeerNode) -> None:
        if self._folder.rejoining or expected.folder != self._folder.incarnation.folder:
            return
        if loss := describe_loss(expected, self._log_state()):
            # Save what the peer knows this node had stored. The next start then finds the loss too,
            # even if that peer is down.
            self._records[self._id] = expected
            self.close()
            raise self._rolled_back(loss, f"node {peer.id}")

    def _log_state(self) -> LogState:
        _, last_index, last_term = self._journal[-1]
        voted = self._journal.getVotedForNodeId() is not None
        return LogState(self._journal.getCurrentTerm(), voted, last_index, last_term)

    def _rolled_back(self, loss: str, source: str) -> WrongDataDir:
        return WrongDataDir(
            f"data folder {self._folder.path} is an older copy or has lost data: {loss}, according"
            f" to {source}; {recovery_advice(self._id)}"
        )


def _reach_term(known: Progress, term: int) -> bool:
    """Advances a node's record to `term`. Returns False if the record has a higher term."""
    if term > known.term:
        known.term, known.voted, known.acked = term, False, 0
    return term == known.term
