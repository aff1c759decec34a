"""The PySyncObj subclass, reduced to elections, replication and commit.

The subclass depends on private parts of one PySyncObj release, so other releases are refused. It
overrides:
- the apply step, so that nothing is unpickled;
- the command queue: no command is forwarded to the leader, and the next batch is appended right
  after apply, so one message carries both the batch and the new commit index;
- becoming leader, so that the no-op entry is durable before it counts towards a quorum;
- sending entries, to limit the unsent bytes on each connection and avoid pickled chunks;
- elections (to add pre-vote), log compaction (off) and the transport (replaced).
"""

import asyncio
import logging
import random
from collections.abc import Callable
from typing import Any, Protocol

import pysyncobj.config
import pysyncobj.syncobj
from pysyncobj.version import VERSION

from tocsin_node.raft._clock import DISK_LOW, ClockPings, Fitness, NodeClock
from tocsin_node.raft._configuration_log import ConfigurationLog
from tocsin_node.raft._founding import Founding
from tocsin_node.raft._frames import Message
from tocsin_node.raft._poller import LoopPoller
from tocsin_node.raft._prevote import PreVote
from tocsin_node.raft._read_index import Rounds
from tocsin_node.raft._rejoin import Rejoin
from tocsin_node.raft._replication import ReplicationMonitor, lost_data
from tocsin_node.raft._rollback import RollbackGuard
from tocsin_node.raft._rules import MessageRules
from tocsin_node.raft.configuration import Configuration
from tocsin_node.raft.errors import EntryUnreadable, JournalFull, UnsupportedCore
from tocsin_node.raft.members import Members, PeerNode
from tocsin_node.raft.storage.datadir import Incarnation
from tocsin_node.raft.storage.journal import Journal, LogEntry
from tocsin_node.raft.transport import Transport

# PySyncObj has no type annotations.
_config: Any = pysyncobj.config
_syncobj: Any = pysyncobj.syncobj

SUPPORTED_VERSION = "0.3.17"

# The first byte of a log entry is its type. REGULAR is PySyncObj's type for commands. PySyncObj
# ignores the types that Tocsin adds, such as configuration.MEMBERSHIP.
REGULAR = b"\x00"

# The limit on the bytes of log entries in one message. PySyncObj would split an entry above this
# size into pickled chunks.
APPEND_BYTES_MAX = 8 * 1024 * 1024
# The leader sends a peer about this many bytes of entries at a time, so that a lagging peer does
# not delay the other peers.
SEND_BYTES_PER_PASS = 512 * 1024
# A new commit index normally reaches the followers with the next log entry. If there is no new
# entry within this time, the leader sends the commit index in a message of its own. That wakes
# every node, so the time is long enough for a short run's report to follow its trigger.
COMMIT_NOTICE_DELAY_S = 0.020
# While its journal is syncing, a follower postpones applying up to this many committed entries.
APPLY_LATER_MAX = 16
# How long a node applies entries before it yields the event loop, on which API calls and peers'
# messages are waiting.
APPLY_SLICE_S = 0.004
# At most this many entries are fetched to be applied at a time, because a starting node may have a
# very long backlog.
APPLY_ENTRIES_MAX = 1_000
# When its connection to the leader closes, a follower tries to start an election after a random
# delay in this range.
LOST_LEADER_S = (0.01, 0.1)
# The engine sleeps this much past a deadline, because PySyncObj acts only once it has passed.
DEADLINE_MARGIN_S = 0.002
_NEVER = 2**62

_FOLLOWER, _CANDIDATE, _LEADER = 0, 1, 2

logger = logging.getLogger(__name__)

_create_journal = _syncobj.createJournal
_create_poller = _syncobj.createPoller
_syncobj.createJournal = lambda given: (
    given if isinstance(given, Journal) else _create_journal(given)
)
_syncobj.createPoller = lambda given: (
    given if isinstance(given, LoopPoller) else _create_poller(given)
)
_syncobj.PIPE_NOTIFIER_ENABLED = False


class Hooks(Protocol):
    """The engine's callbacks for `RaftCore`. They run inside `doTick`, and must not re-enter it."""

    def apply_entry(self, index: int, term: int, entry: bytes) -> None: ...
    def may_apply(self) -> bool: ...
    def append_batch(self) -> bool: ...
    def after_send(self) -> None: ...
    def send_snapshot(self, node: PeerNode) -> bool: ...
    def on_progress(self) -> None: ...
    def on_admitted(self) -> None: ...


def check_version() -> None:
    """Raises UnsupportedCore unless the supported PySyncObj release is installed."""
    if VERSION != SUPPORTED_VERSION:
        raise UnsupportedCore(
            f"PySyncObj {VERSION} is installed, but only {SUPPORTED_VERSION} is supported;"
            f" install pysyncobj=={SUPPORTED_VERSION}"
        )


class RaftCore(_syncobj.SyncObj):  # type: ignore[misc]
    """One member of a Raft group. The engine calls `doTick` on a timer and after each event."""

    def __init__(
        self,
        *,
        members: Members,
        configurations: ConfigurationLog,
        journal: Journal,
        guard: RollbackGuard,
        founding: Founding,
        poller: LoopPoller,
        transport: Transport,
        hooks: Hooks,
        election_timeout_ms: tuple[int, int],
        heartbeat_interval_ms: int,
        cut_off_timeout_ms: int,
        fitness: Callable[[], Fitness],
        clock: NodeClock | None = None,
        rejoining: bool = False,
    ) -> None:
        def fit() -> bool:
            return fitness().fit

        self._clock = clock
        self._fitness = fitness
        self.clocks = None if clock is None else ClockPings(self, members, clock, fitness=fitness)
        self._journal = journal
        self._guard = guard
        self.founding = founding
        self._replication = ReplicationMonitor(self.now())
        self._connect_until = self.now() + election_timeout_ms[0] / 1000
        self._hooks = hooks
        self.members = members
        self.configurations = configurations
        self._links = transport
        self._commit_unsent = False
        self._commit_unsent_since = 0.0
        self._commit_timer: asyncio.TimerHandle | None = None
        self.rules = MessageRules(
            self, journal, hooks.on_progress, committed_at_start=guard.committed
        )
        self.rounds = Rounds(
            self,
            members,
            repeat_s=heartbeat_interval_ms / 1000,
            fit=fit,
            has_vote=self.has_vote,
        )
        self.rejoin = Rejoin(
            self,
            members,
            self.rounds,
            rejoining=rejoining,
            durable_index=lambda: journal.durable_index,
            on_admitted=hooks.on_admitted,
        )
        low, high = election_timeout_ms
        self._prevote = PreVote(
            self,
            members,
            election_timeout_s=(low / 1000, high / 1000),
            fit=fit,
            on_won=hooks.on_progress,
            describe=self._describe,
            doubts=self._doubts,
        )
        # Handlers for message types that bypass PySyncObj. The engine adds those for snapshots.
        self.handlers: dict[str, Callable[[PeerNode, Message], None]] = {
            "ping": self.rounds.handle_ping,
            "pong": self.rounds.handle_pong,
            "pre_vote": self._prevote.handle_question,
            "pre_vote_reply": self._prevote.handle_reply,
            "rejoin_ready": self.rejoin.handle_ready,
            "admit": self.rejoin.handle_admit,
            "votes_again": self._on_votes_again,
        }
        if self.clocks is not None:
            self.handlers["clock_ping"] = self.clocks.handle_ping
            self.handlers["clock_pong"] = self.clocks.handle_pong
        conf = _config.SyncObjConf(
            autoTick=False,
            journalFile=journal,
            pollerType=poller,
            bindAddress=members.own.address,
            raftMinTimeout=low / 1000,
            raftMaxTimeout=high / 1000,
            appendEntriesPeriod=heartbeat_interval_ms / 1000,
            leaderFallbackTimeout=cut_off_timeout_ms / 1000,
            # Our transport ignores this setting, but PySyncObj rejects a value below the election
            # timeout.
            connectionTimeout=high / 1000,
            appendEntriesUseBatch=False,
            appendEntriesBatchSizeBytes=APPEND_BYTES_MAX,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            useFork=False,
            fullDumpFile=None,
            logCompactionMinEntries=_NEVER,
            logCompactionMinTime=_NEVER,
        )
        super().__init__(members.own, members.voting_peers, conf=conf, transport=transport)
        self._configuration = members.configuration
        members.listeners.append(self._on_members_changed)
        # The state was restored from a snapshot, so start applying after the snapshot's index.
        self._SyncObj__raftLastApplied = journal.getRaftCommitIndex()
        transport.outgoing = self.rules.outgoing
        transport.receive = self.receive
        transport.hello_fields = guard.hello_fields
        transport.check_hello = self._check_hello
        transport.on_link = self._on_link
        transport.on_accepted = founding.accepted_by
        transport.on_refused = founding.refused_by
        self.addOnTickCallback(hooks.after_send)

    # Getters that the engine and `MessageRules` call. They are methods and not properties, because
    # PySyncObj's constructor reads every attribute of its class before the object is complete.

    def now(self) -> float:
        """Returns the monotonic time, in seconds, that PySyncObj uses for its deadlines."""
        return float(_syncobj.monotonicTime())

    def state(self) -> int:
        return int(self._SyncObj__raftState)

    def is_leader(self) -> bool:
        return bool(self._SyncObj__raftState == _LEADER)

    def is_candidate(self) -> bool:
        return self.state() == _CANDIDATE

    def current_term(self) -> int:
        return int(self._SyncObj__raftCurrentTerm)

    def leader_id(self) -> str | None:
        leader = self._getLeader()
        return None if leader is None else str(leader.id)

    def commit_index(self) -> int:
        return int(self._SyncObj__raftCommitIndex)

    def leader_commit_index(self) -> int:
        return max(self._SyncObj__leaderCommitIndex or 0, self.commit_index())

    def applied_index(self) -> int:
        return int(self._SyncObj__raftLastApplied)

    def own_term_applied(self) -> bool:
        """Whether this node is the leader and has applied the first entry of its term."""
        return self.is_leader() and self.applied_index() >= self._SyncObj__noopIDx

    def is_connected(self, node: PeerNode) -> bool:
        return bool(self.isNodeConnected(node))

    def match_index(self, node: PeerNode) -> int | None:
        if not self.is_leader():
            return None
        found: int | None = self.rejoin.match_index(node)
        return self._SyncObj__raftMatchIndex.get(node) if found is None else found

    def next_index(self, node: PeerNode) -> int:
        return int(self._SyncObj__raftNextIndex[node])

    def keep_next_index(self, node: PeerNode, index: int) -> None:
        self._SyncObj__raftNextIndex[node] = max(self._SyncObj__raftNextIndex[node], index)

    def last_position(self) -> tuple[int, int]:
        """Index and term of the last entry of this node's log."""
        _, index, term = self._journal[-1]
        return index, term

    def send(self, node: PeerNode, message: Message) -> None:
        self._links.send(node, message)

    def receive(self, node: PeerNode, message: Message) -> None:
        """Handles a decoded message from a peer."""
        kind = message["type"]
        self._guard.observe(node, message)
        if self._is_from_outsider(node, kind):
            return
        if kind in ("next_node_idx", "snapshot_ack") and message["term"] == self.current_term():
            self._replication.observe(node.id, message, self._journal.last_index, self.now())
        elif kind == "snapshot_chunk" and message["term"] >= self.current_term():
            self.rules.check_leader_entry(node, message["index"], message["index_term"])
        elif kind == "pre_vote" and self._is_connecting():
            return
        if kind == "append_entries" and message["term"] >= self.current_term():
            self._prevote.heard_leader()
            if self._clock is not None and "clock" in message:
                self._clock.heard(message["clock"])
        if self._is_only_contact(node, message):
            self._SyncObj__onMessageReceived(node, message)
            return
        if self._journal.blocked and message.get("entries"):
            # The disk is full, so entries would pile up in memory. The leader will resend them.
            if message["term"] >= self.current_term():
                self.hear_leader(node, message["term"])
                alive = {"next_node_idx": self._journal.last_index + 1, "success": False}
                self.send(node, {"type": "next_node_idx", "reset": False} | alive)
            return
        if self._is_without_vote(node, message):
            self._hooks.on_progress()
            return
        handler = self.handlers.get(kind)
        if handler is not None:
            handler(node, message)
        elif self._only_brings_entries(node, message):
            self._store_entries(node, message)
        else:
            self.rules.incoming(node, message, self._SyncObj__onMessageReceived)
            if entries := message.get("entries"):
                self.configurations.update(entries)

    def _only_brings_entries(self, node: PeerNode, message: Message) -> bool:
        """Whether a message has entries from the known leader, so it changes no role or term."""
        return (
            bool(message.get("entries"))
            and message["term"] == self.current_term()
            and node is self._getLeader()
        )

    def _store_entries(self, node: PeerNode, message: Message) -> None:
        """Starts to sync the leader's entries. The end of the sync wakes the engine, if need be."""
        self.rules.append(node, message, self._SyncObj__onMessageReceived)
        self.configurations.update(message["entries"])
        self._hooks.after_send()
        if not self.applies_later():
            self._hooks.on_progress()

    def _is_only_contact(self, node: PeerNode, message: Message) -> bool:
        """Whether a heartbeat or ack only repeats that both nodes have stored the whole log.

        `MessageRules` would pass it on unchanged, and it gives the engine no work.
        """
        last, term = self._journal.last_index, self._SyncObj__raftCurrentTerm
        if self._SyncObj__raftLastApplied != last or message.get("term") != term:
            return False
        if message["type"] == "next_node_idx":
            return bool(
                message["success"]
                and not message["reset"]
                and message["next_node_idx"] - 1 == last == self._SyncObj__raftMatchIndex.get(node)
                and self.rejoin.has_vote(node)
                and node not in self.rules.refused
            )
        return (
            message.get("prevLogIdx") == last == self._guard.committed
            and message["prevLogTerm"] == term == self._journal.term_at(last)
            and node is self._getLeader()
            and not (message["entries"] or self.rejoin.rejoining or self._journal.blocked)
        )

    def _is_from_outsider(self, node: PeerNode, kind: str) -> bool:
        """Whether to ignore a message: a vote from a non-voter, or an ack from a non-member.

        Requests are never ignored, because the sender's log may have a newer member list.
        """
        if kind == "response_vote":
            return node not in self.members.voting_peers
        return kind in ("next_node_idx", "snapshot_ack") and node not in self.members.peers

    def _on_members_changed(self) -> None:
        old, self._configuration = self._configuration, self.members.configuration
        if old is self._configuration:
            return
        # PySyncObj computes its majorities from `otherNodes`, for elections, commits and stepping
        # down, so the set must hold only voters.
        self._SyncObj__otherNodes = set(self.members.voting_peers)
        for node in self.members.other_known_nodes():
            if node not in self.members.peers:
                self._SyncObj__raftMatchIndex.pop(node, None)
                self.rules.forget(node)
            elif node.id not in old.addresses:
                self._start_replication(node)
                self._replication.connected(node.id, 0, self.now())
            if node.id not in old.voters:
                self._SyncObj__lastResponseTime[node] = self.now()
        if self.is_candidate():
            # An installed snapshot has changed the set of voters, so abandon this election.
            self.step_down()

    def _start_replication(self, node: PeerNode) -> None:
        self._SyncObj__raftNextIndex[node] = self._journal.last_index + 1
        self._SyncObj__raftMatchIndex[node] = 0

    def _is_without_vote(self, node: PeerNode, message: Message) -> bool:
        """Handles a vote or ack that must not count because this node or the peer is rejoining.

        Returns True if the message was handled here and must not be passed on to PySyncObj.
        """
        kind = message["type"]
        if self.rejoin.rejoining and kind in ("request_vote", "pre_vote", "timeout_now"):
            if kind == "request_vote":
                self.adopt_term(node, message["term"])
            elif kind == "pre_vote":
                answer = {"type": "pre_vote_reply", "term": self.current_term(), "granted": False}
                self.send(node, answer | {"round": message["round"]})
            return True
        if self.rejoin.has_vote(node):
            return False
        if kind == "next_node_idx" and self.is_leader() and message["term"] == self.current_term():
            # Record how much of the log the rejoining peer has stored. Its ack must not count
            # towards a commit, or as proof that this leader still reaches a quorum.
            if message["success"]:
                self.rejoin.acked(node, message["next_node_idx"] - 1)
                self.keep_next_index(node, message["next_node_idx"])
            elif message["reset"]:
                self._SyncObj__raftNextIndex[node] = message["next_node_idx"]
        return kind in ("next_node_idx", "response_vote", "pre_vote_reply")

    def _is_connecting(self) -> bool:
        """Whether this node has just started and is not yet connected to all of its peers.

        The node ignores pre-votes during that time, because the first message from a peer that is
        not connected yet may show that this node has lost data.
        """
        starting = self.now() < self._connect_until
        return starting and not all(map(self.is_connected, self.members.peers))

    def _check_hello(self, node: PeerNode, hello: Message) -> str:
        loss = self._guard.check_hello(node, hello)
        if loss:
            self._forget_acks(node)
        return loss

    def _on_link(self, node: PeerNode, incarnation: Incarnation) -> None:
        rejoining = node.id in self._links.rejoining
        if rejoining:
            self._forget_acks(node)
        self.rejoin.linked(node, rejoining=rejoining)
        if self.clocks is not None:
            self.clocks.forget(node)
        self._replication.connected(node.id, self.match_index(node) or 0, self.now())

    def _forget_acks(self, node: PeerNode) -> None:
        """Stops counting entries that a peer acknowledged and no longer has."""
        if self.is_leader():
            self._SyncObj__raftMatchIndex[node] = 0
            self.rules.forget(node)

    def replication_fault(self, node: PeerNode) -> str:
        """Returns why a peer is not storing the log; empty if it is healthy or merely down."""
        if not self.is_connected(node):
            if reason := self._links.mismatches.get(node.id):
                return reason
            loss = self._guard.refused.get(node.id)
            return lost_data(node.id, loss) if loss else ""
        if not self.is_leader():
            return ""
        return self._replication.fault(node.id, self._journal.last_index, self.now())

    def share_progress(self) -> None:
        """Tells the peers how much this node has stored, and saves its records of each member.

        `RollbackGuard` uses those records to detect a member that has lost data.
        """
        for node in self.members.peers:
            self.send(node, self._guard.announcement())
        self._guard.save()

    def _on_votes_again(self, node: PeerNode, message: Message) -> None:
        held = self.rejoin.match_index(node)
        self.rejoin.linked(node, rejoining=False)
        if held is not None and self.is_leader() and node in self.members.peers:
            # The peer has regained its vote, so what it has acknowledged counts towards commits.
            # Cap that at this node's durable index, because PySyncObj assumes that the leader has
            # stored every entry that it counts.
            self._SyncObj__raftMatchIndex[node] = min(held, self._journal.durable_index)
            self._hooks.on_progress()

    def has_vote(self, node: PeerNode) -> bool:
        """Whether a peer's acks and votes count. They do not while it is rejoining."""
        return self.rejoin.has_vote(node)

    def vote_for(self, node: PeerNode) -> None:
        """Durably records a vote for `node`, which already leads the current term."""
        self._SyncObj__setCurrentTerm(self.current_term(), node.id)

    def is_doubted(self, node: PeerNode) -> bool:
        """Whether this node considers a peer unfit to lead, given the peer's clock and tzdata."""
        if self._clock is None or self.clocks is None:
            return False
        told = self.clocks.of(node)
        return told is not None and bool(
            self._clock.doubts(node.id, wall_ms=None, tzdata=told.tzdata)
        )

    def _describe(self) -> Message:
        if self._clock is None:
            return {}
        return {
            "wall": self._clock.wall_ms(),
            "tzdata": self._clock.tzdata,
            "disk_low": DISK_LOW in self._fitness().reasons,
        }

    def _doubts(self, node: PeerNode, message: Message) -> bool:
        if self._clock is None or "wall" not in message:
            return False
        tzdata = message.get("tzdata", "")
        return bool(self._clock.doubts(node.id, wall_ms=message["wall"], tzdata=tzdata))

    def adopt_term(self, node: PeerNode, term: int) -> None:
        """Advances to a peer's newer term, as a follower with no known leader."""
        self.rules.adopt_term(node, term, self._SyncObj__onMessageReceived)

    def hear_leader(self, node: PeerNode, term: int) -> None:
        """Resets the election timer, as a heartbeat from the leader would."""
        self._prevote.heard_leader()
        message = {"type": "append_entries", "term": term, "commit_index": 0}
        self._SyncObj__onMessageReceived(node, message)

    def hear_follower(self, node: PeerNode) -> None:
        """Records contact with a follower, without acknowledging any entries."""
        if not self.rejoin.has_vote(node):
            return
        ack = {"type": "next_node_idx", "next_node_idx": 1, "reset": False, "success": False}
        self._SyncObj__onMessageReceived(node, ack)

    def install(self, index: int) -> None:
        """Advances the applied and commit indexes to an installed snapshot."""
        self._SyncObj__raftLastApplied = index
        self._SyncObj__raftCommitIndex = max(self.commit_index(), index)

    def needs_snapshot(self, node: PeerNode) -> bool:
        """Whether the next entry that a peer needs is compacted or unreadable."""
        return node in self.members.peers and self.next_index(node) <= self._journal.readable_after

    def destroy(self) -> None:
        self._commit_unsent = False
        super().destroy()

    def forget_leader(self) -> None:
        """Clears the known leader, so that callers are not redirected to it."""
        self._SyncObj__raftLeader = None

    def step_down(self) -> None:
        """Becomes a follower. The cluster elects a new leader after an election timeout."""
        self._SyncObj__setState(_FOLLOWER)
        self.forget_leader()

    def hand_over_to(self, node: PeerNode) -> None:
        """Asks a peer, which must hold the whole log, to start an election at once."""
        self.send(node, {"type": "timeout_now", "term": self.current_term()})

    def can_advance(self) -> bool:
        """Whether this leader can advance its commit index or has entries to send."""
        if not self.is_leader():
            return False
        if (last := self._journal.last_index) > self.commit_index():
            matches = map(self._SyncObj__raftMatchIndex.__getitem__, self.members.voting_peers)
            if self.members.quorum_value(last, matches) > self.commit_index():
                return True
        return self.has_backlog()

    def has_work(self) -> bool:
        """Whether this node has entries to commit, to send or to apply."""
        return self.applied_index() < self.commit_index() or self.can_advance()

    def time_to_deadline(self) -> float:
        """Seconds until a heartbeat or an election is due; 0 while no leader is known."""
        if self.is_leader():
            deadline = self._SyncObj__newAppendEntriesTime
        elif self._getLeader() is not None:
            # A heartbeat draws a new timeout without waking the engine, and it may be the shortest.
            earliest = self.now() + self.conf.raftMinTimeout
            deadline = min(self._SyncObj__raftElectionDeadline, earliest)
        else:
            return 0.0
        return float(deadline) - self.now() + DEADLINE_MARGIN_S

    def has_backlog(self) -> bool:
        """Whether this leader has unsent entries for a peer whose send buffer has room for them."""
        last = self._journal.last_index
        if not self.is_leader() or min(self._SyncObj__raftNextIndex.values(), default=0) > last:
            return False
        first = self._journal.readable_after
        return any(
            first < self.next_index(node) <= last and self._links.has_room(node)
            for node in self.members.peers
        )

    def append(self, entry: bytes) -> int:
        """Appends an entry of the current term to this leader's log; returns its index."""
        if not self.is_leader():
            raise AssertionError("only a leader appends")
        index = self._journal.last_index + 1
        self._journal.add(entry, index, self.current_term())
        return index

    def append_configuration(self, configuration: Configuration) -> int:
        """Appends a configuration, which takes effect at once; returns its index."""
        index = self.append(configuration.to_entry(self._journal.last_index + 1))
        self.configurations.update([self._journal[-1]])
        self._hooks.on_progress()
        return index

    # The `_SyncObj__` methods below override private methods of PySyncObj, by their mangled names.

    def applies_later(self) -> bool:
        """Whether this follower should defer applying entries until its journal sync completes.

        The follower acknowledges entries as soon as they are durable, and the leader needs that
        acknowledgement to commit them. Applying a large entry during the sync would delay it.
        """
        behind = self.commit_index() - self.applied_index()
        return (
            self._journal.dirty
            and not self._journal.blocked
            and behind <= APPLY_LATER_MAX
            and not self.is_leader()
        )

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        self._guard.note_commit(self.commit_index())
        if self.applies_later():
            return False
        applied = self._apply_entries()
        appended = self._hooks.append_batch()
        if applied and not appended and not self._commit_unsent and self.is_leader():
            # Wait briefly before sending the new commit index to the followers. Another log entry
            # often follows soon, and one message can then carry both.
            self._commit_unsent = True
            self._commit_unsent_since = self._links.loop.time()
            if self._commit_timer is None:
                self._commit_timer = self._links.loop.call_later(
                    COMMIT_NOTICE_DELAY_S, self._send_commit
                )
        return appended or self.has_backlog()

    def _apply_entries(self) -> bool:
        """Applies committed entries for up to `APPLY_SLICE_S`; returns whether it applied any."""
        first = self.applied_index() + 1
        if self.commit_index() < first:
            return False
        count = min(self.commit_index() + 1 - first, APPLY_ENTRIES_MAX)
        entries = self._SyncObj__getEntries(first, count)
        until = self.now() + APPLY_SLICE_S
        for entry, index, term in entries:
            if not self._hooks.may_apply() or (index > first and self.now() >= until):
                break
            self._hooks.apply_entry(index, term, entry)
            self._SyncObj__raftLastApplied = index
        self._journal.evict(self.applied_index())
        return self.applied_index() >= first

    def _send_commit(self) -> None:
        self._commit_timer = None
        if (
            self._commit_unsent
            and self._links.loop.time() < self._commit_unsent_since + COMMIT_NOTICE_DELAY_S
        ):
            # The commit index for which this timer was set has been sent with a batch, and a later
            # one is waiting. Restart the timer, so that the later one gets its full delay.
            until = self._commit_unsent_since + COMMIT_NOTICE_DELAY_S
            self._commit_timer = self._links.loop.call_at(until, self._send_commit)
        elif self._commit_unsent and self.is_leader():
            self._poller.call(self._SyncObj__sendAppendEntries)

    def _SyncObj__onNodeDisconnected(self, node: PeerNode) -> None:  # noqa: N802
        super()._SyncObj__onNodeDisconnected(node)
        if node == self._getLeader():
            self._prevote.lost_leader()
            # The delay is random, because the other followers lost the leader at the same moment
            # and must not all start an election at once.
            lost = self.now()
            self._SyncObj__raftElectionDeadline = lost + random.uniform(*LOST_LEADER_S)  # noqa: S311
            self._hooks.on_progress()

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        # PySyncObj calls this when an election is due, and starts one only if it returns True. An
        # election for a leadership transfer needs no pre-vote.
        is_voter = self.members.own.id in self.members.voters
        if self.rejoin.rejoining or self._journal.blocked or not is_voter:
            self.forget_leader()
            return False
        if not self.founding.may_stand():
            return False
        return bool(self._SyncObj__transferInProgress) or self._prevote.may_stand()

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self._commit_unsent = False
        self._SyncObj__newAppendEntriesTime = self.now() + self.conf.appendEntriesPeriod
        clock = None if self._clock is None else self._clock.heartbeat_ms()
        common = {} if clock is None else {"clock": clock}
        common |= {"term": self.current_term(), "commit_index": self.commit_index()}
        for node in self.members.peers:
            if self.is_connected(node) and self._may_send_to(node):
                self._send_entries(node, common)

    def _may_send_to(self, node: PeerNode) -> bool:
        """A learner waits until this term has a committed entry.

        If this leader failed and only the learner held its entries, the learner could not stand,
        and would refuse its vote to an earlier leader that had begun to promote it.
        """
        return node.id != self.members.configuration.learner or self.own_term_applied()

    def _send_entries(self, node: PeerNode, common: Message) -> None:
        """Sends a peer the entries that it lacks, as far as its buffer allows, or a heartbeat."""
        if self.needs_snapshot(node) and self._hooks.send_snapshot(node):
            return
        index, last = self.next_index(node), self._journal.last_index
        if index <= self._journal.first_index:
            # Even a heartbeat must name the entry before the peer's next one, and that entry has
            # been compacted.
            return
        budget = SEND_BYTES_PER_PASS
        has_more = index <= last and self._links.has_room(node)
        while True:
            previous_term = self._journal.term_at(index - 1)
            entries = self._entries_from(index) if has_more else []
            message = {
                "type": "append_entries",
                "entries": entries,
                "prevLogIdx": None if previous_term is None else index - 1,
                "prevLogTerm": previous_term,
                **common,
            }
            if entries:
                index = self._SyncObj__raftNextIndex[node] = entries[-1][1] + 1
                budget -= sum(len(entry[0]) for entry in entries)
            self.send(node, message)
            if not (entries and budget > 0 and index <= last and self._links.has_room(node)):
                return

    def _entries_from(self, index: int) -> list[LogEntry]:
        """Returns one message's entries, starting at `index`; empty if absent or unreadable."""
        entries: list[LogEntry] = []
        if self._journal.readable_after < index <= self._journal.last_index:
            try:
                entries = self._SyncObj__getEntries(index, None, APPEND_BYTES_MAX)
            except EntryUnreadable as error:
                logger.error("%s; sending a snapshot instead", error)
        return entries

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        self._replication = ReplicationMonitor(self.now())
        # PySyncObj sets the next and match indexes only for voters, but a learner needs them too.
        for node in self.members.peers:
            self._start_replication(node)
        super()._SyncObj__onBecomeLeader()
        # PySyncObj may count this node's copy of the new term's no-op entry towards a quorum before
        # this tick ends, so the entry must be durable first.
        try:
            self._journal.sync()
        except JournalFull:
            self.step_down()

    def _SyncObj__getCurrentLogIndex(self) -> int:  # noqa: N802
        return self._journal.last_index

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        return

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        return
