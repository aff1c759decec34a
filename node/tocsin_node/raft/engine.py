"""The public interface of one Raft group member. It runs on the node's event loop.

The engine works in passes. Each pass starts a sync of the journal (the log on disk), runs
PySyncObj's Raft logic once, applies committed entries and appends the next batch of proposals.

A follower does not forward proposals: it raises NotLeader, which names the leader. If a proposal
may or may not commit, the engine raises OutcomeUnknown. The engine treats commands as opaque bytes.

The engine stops after an exception in the apply step or a failed sync.
"""

import asyncio
import contextlib
import logging
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tocsin_node.raft import _core
from tocsin_node.raft._clock import DISK_LOW, Fitness, NodeClock
from tocsin_node.raft._configuration_log import ConfigurationLog
from tocsin_node.raft._core import REGULAR, RaftCore
from tocsin_node.raft._deadlines import Deadlines
from tocsin_node.raft._events import LeaderEvents
from tocsin_node.raft._founding import Founding
from tocsin_node.raft._leader_transfer import HANDOVER_TIMEOUT_S, LeaderTransfer
from tocsin_node.raft._membership import MembershipChanges
from tocsin_node.raft._network import Network
from tocsin_node.raft._poller import LoopPoller
from tocsin_node.raft._proposals import Proposal, Proposals
from tocsin_node.raft._rollback import RollbackGuard
from tocsin_node.raft._snapshots import BeforeSnapshot, Snapshots
from tocsin_node.raft._storage import Storage
from tocsin_node.raft.configuration import MEMBERSHIP, Configuration
from tocsin_node.raft.entries import ApplyFn, apply_commands, encode_entry
from tocsin_node.raft.errors import (
    OPERATOR_ERRORS,
    EngineStopped,
    FileDamaged,
    JournalFailed,
    NodeRemoved,
    NotLeader,
    RaftError,
    SnapshotDamaged,
    SnapshotFailed,
    StartRefused,
)
from tocsin_node.raft.members import Members, PeerNode
from tocsin_node.raft.options import LeaderEvent, PeerStatus, RaftOptions, Role, StateDigest
from tocsin_node.raft.storage.datadir import DataDir
from tocsin_node.raft.storage.disk import DISK, Disk
from tocsin_node.raft.storage.disk_monitor import DiskMonitor
from tocsin_node.raft.storage.journal import FIRST_INDEX, Journal
from tocsin_node.raft.storage.snapshot import Snapshot, SnapshotHooks
from tocsin_node.raft.storage.syncer import ProcessSyncer, Syncer
from tocsin_node.raft.transport import (
    Transport,
)
from tocsin_node.security.certs import NodeName, TlsFiles

# The engine processes its pending work after every event. Between events it sleeps until the next
# heartbeat or election is due, but at least SLEEP_MIN_S and at most SLEEP_MAX_S. It does not poll,
# because wake-ups are most of an idle node's cost.
SLEEP_MIN_S = 0.020
SLEEP_MAX_S = 0.500
# If the engine has not run for this long, it reads its sockets before checking the election
# timeout, because the leader's heartbeats may be waiting there.
STALL_S = 0.150
DISK_CHECK_S = 1.0
# How often a node logs its backlog while it has over CATCH_UP_ENTRIES entries to apply.
CATCH_UP_LOG_PERIOD_S = 2.0
CATCH_UP_ENTRIES = 10_000

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Parts:
    """What `Engine.start` opens and builds. The status is still read from it after a stop."""

    folder: DataDir
    journal: Journal
    syncer: Syncer
    guard: RollbackGuard
    disk_monitor: DiskMonitor
    poller: LoopPoller
    transport: Transport
    core: RaftCore
    snapshots: Snapshots | None  # None if snapshots are off
    leader_transfer: LeaderTransfer
    membership: MembershipChanges


class Engine:
    """A member of a Raft group. Use it only from the event loop that ran `start`.

    Args:
        node_id: this node's id, which must be a key of `peers` or `listed`.
        peers: maps each founder's node id to its Raft address, `host:port`.
        listed: the addresses in the local cluster file, by node id and kind of listener. They
            override the addresses stored in the log.
        data_dir: this node's data folder; created on the first start.
        apply: called for each committed entry, in log order, with the entry's log index, its
            timestamp and its commands; returns a result per command. After a restart it is called
            again for every entry after the snapshot.
        stamp: returns the cluster time (UTC milliseconds) to store in a new log entry.
        on_fatal: called once if the node must exit because of an exception in the state machine, a
            disk failure or a bug. The engine has stopped by then.
        cluster_id: recorded in the data folder with the node id; later starts must match both.
        tls: the certificate files with which nodes encrypt and authenticate their connections.
            Without them, every address must be on loopback.
        fit: returns whether this node is fit to lead; checked in elections and leadership
            transfers.
        clock: supplies cluster time for heartbeats, receives the peers' clock readings, and judges
            fitness to lead by clock and tzdata. None disables all of these.
        snapshot: captures and restores the state. Without it, the log is never compacted.
        first_index: the first log index of a new cluster, the same on all nodes. Log indexes are
            fencing tokens, so they must exceed those that external systems have already seen.
        schema: the newest command schema that this node supports; sent to its peers.
        held_schema: if not 0, an older schema that it asks the leader not to pass.
        floor_schema: a peer is refused unless it supports this schema.
        rejoin: whether this node has lost its data. It then has no vote until it has caught up
            (_rejoin.py).
        shard_id: this group's shard. Data folders and peers of other shards are refused.
        disk, new_syncer, new_links: the file operations, journal syncer and transport, which tests
            can replace.
    """

    def __init__(
        self,
        *,
        node_id: str,
        peers: Mapping[str, str],
        data_dir: Path,
        apply: ApplyFn,
        stamp: Callable[[], int],
        options: RaftOptions,
        on_fatal: Callable[[BaseException], None],
        listed: Mapping[str, Mapping[str, str]] | None = None,
        cluster_id: str = "tocsin",
        tls: TlsFiles | None = None,
        fit: Callable[[], bool] = lambda: True,
        clock: NodeClock | None = None,
        snapshot: SnapshotHooks | None = None,
        first_index: int = FIRST_INDEX,
        schema: int = 1,
        held_schema: int = 0,
        floor_schema: int = 1,
        rejoin: bool = False,
        shard_id: int = 0,
        disk: Disk = DISK,
        new_syncer: Callable[[], Syncer] = ProcessSyncer,
        new_links: Callable[..., Transport] = Transport,
    ) -> None:
        if node_id not in peers and node_id not in (listed or {}):
            raise ValueError(f"node {node_id} is not among the peers")
        self._id = node_id
        self.members = Members.from_addresses(node_id, peers, listed)
        self._storage = Storage(
            data_dir, cluster_id, node_id, options, snapshot, first_index, rejoin, disk, new_syncer,
            shard_id,
        )  # fmt: skip
        self._network = Network(
            NodeName(cluster_id, node_id), self.members, options, tls, schema, held_schema,
            floor_schema, shard_id, new_links,
        )  # fmt: skip
        self._events = LeaderEvents(node_id)
        self._apply = apply
        self._stamp = stamp
        self._options = options
        self._on_fatal = on_fatal
        self._fit = fit
        self._clock = clock
        self.count_standbys: Callable[[], int] = lambda: 0  # see `Fitness.standbys`
        # Called when a snapshot begins. If it returns a future, the file is written after that is
        # done, and until then a restart replays the entries. Set it before the engine starts.
        self.before_snapshot: BeforeSnapshot = lambda: None
        self.started_s = 0.0  # by the event loop's clock

        self._parts: _Parts | None = None
        self._opened = contextlib.ExitStack()  # closes the parts, also those of a failed start
        self._disk_checked = 0.0
        self._backlog_logged_at = 0.0
        self._running = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_time = 0.0
        self._kicked = False
        self._last_pass = 0.0

        self._proposals: Proposals  # set by `start`
        self._rounds_kicked = False
        self._turns: list[asyncio.Future[None]] = []

    # Starting and stopping.

    async def start(self, *, listen: str | None = None) -> None:
        """Locks the data folder, loads the snapshot and journal, and connects to the peers.

        Args:
            listen: the local `host:port`, if it differs from the address that peers dial.

        Raises:
            StartRefused: the node must not start. Nothing is left running or locked.
            JournalFailed: the disk cannot be read or written.
        """
        if self._parts is not None:
            raise AssertionError("the engine was already started")
        _core.check_version()
        self._network.prepare()
        self._loop = asyncio.get_running_loop()
        self._deadlines = Deadlines(self._loop)
        self._proposals = Proposals(self._options, self._loop, self._kick)
        if self._storage.rejoin and self.members.alone and not self._options.can_grow:
            raise StartRefused(
                f"node {self._id} is the only node and cannot rejoin; use tocsin restore"
            )
        folder = self._storage.claim(self.members.founding.voters)
        try:
            parts = self._parts = await self._open(folder, listen)
            parts.transport.start()
        except BaseException as error:
            self._close()
            if isinstance(error, FileDamaged):
                error.add_recovery_advice(self._id)
            raise
        self._running = True
        self._loop.add_reader(parts.syncer.fileno(), self._on_synced)
        self.started_s = self._last_pass = self._loop.time()
        self._on_timer()

    async def _open(self, folder: DataDir, listen: str | None) -> _Parts:
        """Builds the parts. `_close` closes them in the reverse order."""
        storage, on_close = self._storage, self._opened.callback
        journal, syncer, kept = await storage.open(folder)
        guard = RollbackGuard(self._id, folder, journal)
        on_close(guard.close)
        configurations = ConfigurationLog(self.members, journal, self.forbid_downgrade)
        configurations.load(kept[0] if kept else None)
        disk_monitor = DiskMonitor(
            self._id,
            reserve=storage.reserve,
            journal=journal,
            kick=self._kick,
            on_stuck=self._on_disk_stuck,
        )
        on_close(disk_monitor.close)

        poller = LoopPoller(self._loop, self._fail)
        on_close(poller.close)
        transport = self._network.transport(folder, poller, self._fail, listen)
        on_close(transport.destroy)
        election_timeout_s_max = self._options.election_timeout_ms[1] / 1000
        core = RaftCore(
            members=self.members,
            configurations=configurations,
            journal=journal,
            poller=poller,
            guard=guard,
            founding=Founding(
                folder,
                self.members,
                needs_all=self._options.found_with_all,
                patience_s=2 * election_timeout_s_max,
                now=self._loop.time,
                term=journal.getCurrentTerm,
            ),
            transport=transport,
            hooks=_CoreHooks(self),
            election_timeout_ms=self._options.election_timeout_ms,
            heartbeat_interval_ms=self._options.heartbeat_interval_ms,
            cut_off_timeout_ms=self._options.cut_off_timeout_ms,
            fitness=self.fitness,
            clock=self._clock,
            rejoining=folder.rejoining,
        )

        snapshots = storage.start_snapshots(
            core,
            journal,
            kept,
            on_fatal=self._fail,
            on_progress=self._on_progress,
            before_snapshot=self.before_snapshot,
        )
        if snapshots is not None:
            on_close(storage.join_worker)
            on_close(snapshots.close)
        leader_transfer = LeaderTransfer(
            self,
            core=core,
            proposals=self._proposals,
            confirm=self._round,
            turn=self._turn,
            not_leader=self._not_leader,
            resume=self._kick,
        )
        on_close(leader_transfer.close)
        membership = MembershipChanges(
            core,
            leader_transfer,
            answer_s=election_timeout_s_max,
            confirm=self._round,
            turn=self._turn,
            not_leader=self._not_leader,
        )
        on_close(membership.close)
        return _Parts(
            folder=folder,
            journal=journal,
            syncer=syncer,
            guard=guard,
            disk_monitor=disk_monitor,
            poller=poller,
            transport=transport,
            core=core,
            snapshots=snapshots,
            leader_transfer=leader_transfer,
            membership=membership,
        )

    @property
    def _started(self) -> _Parts:
        """The parts, for code that cannot be reached before `start` has built them."""
        assert self._parts is not None, "the engine has not started"
        return self._parts

    def uptime_s(self) -> float:
        return asyncio.get_running_loop().time() - self.started_s

    async def hand_over(self) -> None:
        """If this node leads, tries for about a second to make another node the leader."""
        if self.is_serving and not self.members.alone:
            try:
                await self.transfer(timeout=HANDOVER_TIMEOUT_S)
            except RaftError as error:
                logger.warning("%s is stopping without a leadership transfer: %s", self._id, error)

    async def stop(self, *, handover: bool = False) -> None:
        """Stops this member.

        Pending proposals fail: with OutcomeUnknown if they have entered the log, and otherwise with
        NotLeader or EngineStopped.

        Args:
            handover: whether to call `hand_over` first.
        """
        if handover:
            await self.hand_over()
        if self._running:
            try:
                self._started.journal.sync()
            except JournalFailed:
                logger.exception("the journal could not be synced while stopping")
        self._halt()
        self._close()

    # Proposals.

    async def propose(self, command: bytes, *, timeout: float = 10.0) -> object:
        """Commits and applies one command, and returns its result. See `propose_many`."""
        return (await self.propose_many((command,), timeout=timeout))[0]

    async def propose_many(
        self, commands: Sequence[bytes], *, timeout: float = 10.0, reserved: bool = False
    ) -> list[object]:
        """Appends commands to the log and waits until they are committed and applied here.

        They share one entry, possibly with other proposals, if they fit `max_batch_ops` and
        `max_batch_bytes`. Otherwise they are split over several entries, in order.

        Args:
            timeout: seconds until the call gives up.
            reserved: whether the commands may use the queue capacity and disk space that are
                reserved for internal work.

        Returns:
            What `apply` returned for each command.

        Raises:
            NotLeader, Overloaded, DiskFull, OperationTooLarge, EngineStopped: nothing entered the
                log.
            OutcomeUnknown: some commands were appended, and then leadership was lost or time ran
                out.
        """
        if not commands:
            return []
        size = sum(map(len, commands))
        proposal = self._submit(commands, size, reserved=reserved)
        deadline = self._deadlines.enter(timeout, proposal.expire)
        try:
            return await proposal.future
        finally:
            deadline.leave()
            self._proposals.forget(len(commands), size)

    async def read_barrier(self, *, timeout: float = 5.0) -> int:
        """Waits until the local state holds every write acknowledged before the call.

        The leader pings its peers to confirm that it still leads, and concurrent callers share
        those pings. Nothing is written to the log.

        Returns:
            A log index that is applied here and covers those writes.

        Raises:
            NotLeader: this node does not lead, or that could not be confirmed within `timeout`
                seconds.
        """
        # Standard Raft waits here until the commit index is applied, but the applied index already
        # covers every acknowledged write. This leader applies a write before acknowledging it, and
        # serves only after applying all entries of earlier terms. Reads thus avoid waiting for
        # committed but unapplied entries, of which a herd has many.
        self._check_serving()
        index = self.applied_index
        await self._round(timeout)
        return index

    async def confirm_leadership(self, *, timeout: float = 5.0) -> None:
        """Waits until a majority confirms this leader by answering a ping sent after the call.

        Raises:
            NotLeader: this node does not lead, or that could not be confirmed within `timeout`
                seconds.
        """
        self._check_serving()
        await self._round(timeout)

    async def backup(self, path: Path) -> Snapshot:
        """Writes this node's state to a backup file. The node does not have to be the leader.

        Returns:
            The backup's last log index, its size and its digest. Entries after that index are not
                in it.

        Raises:
            SnapshotFailed: it could not be written, or the node is stopping.
            EngineStopped: the node is not running, or keeps no snapshots.
        """
        snapshots = self._started.snapshots if self._running else None
        if snapshots is None:
            raise EngineStopped(f"node {self._id} is not running")
        try:
            return await snapshots.backup(path)
        except (OSError, SnapshotDamaged) as error:
            raise SnapshotFailed(f"backup {path}: {error}") from error

    def state_digest(self, *, compare: bool = False) -> StateDigest | None:
        """Returns the hash of this node's state that a leader last requested, if there is one.

        Args:
            compare: if True and this node leads, it first asks all members to hash their states
                again, unless they did so recently.
        """
        snapshots = self._started.snapshots if self._running else None
        if snapshots is None:
            return None
        if compare:
            snapshots.comparison.begin()
        return snapshots.comparison.newest

    @property
    def cluster_incarnation(self) -> str:
        """The cluster's incarnation ID; empty before `start`, or if it was never restored."""
        folder = self._storage.folder
        return "" if folder is None else folder.cluster_incarnation

    async def transfer(self, target: str | None = None, *, timeout: float = 5.0) -> str:
        """Makes another node the leader. Proposals wait meanwhile, and then fail with NotLeader.

        Args:
            target: node id; None for the reachable, fit and caught-up one with most standbys.
            timeout: seconds for the whole transfer.

        Returns:
            Id of the node that leads now.

        Raises:
            NotLeader: this node does not lead.
            TransferFailed: this node still leads, unless the reason is NOT_TAKEN_OVER.
        """
        self._check_serving()
        return await self._started.leader_transfer.transfer(target, timeout)

    @property
    def membership(self) -> MembershipChanges:
        """The interface for changing members.

        Raises NotLeader or EngineStopped unless this node is the serving leader.
        """
        self._check_serving()
        return self._started.membership

    def forbid_downgrade(self) -> None:
        """Marks the data folder as unusable for release 0.1.0. Raises JournalFailed."""
        folder = self._storage.folder
        if folder is not None:
            self._storage.record(folder.forbid_downgrade)

    # Status.

    @property
    def node_id(self) -> str:
        return self._id

    @property
    def role(self) -> Role:
        if not self._running:
            return Role.FOLLOWER
        core = self._started.core
        if core.is_leader():
            return Role.LEADER
        return Role.CANDIDATE if core.is_candidate() else Role.FOLLOWER

    @property
    def term(self) -> int:
        return 0 if self._parts is None else self._parts.core.current_term()

    @property
    def leader_id(self) -> str | None:
        """The id of the current leader, which may be this node; None while none is known."""
        return self._started.core.leader_id() if self._running else None

    @property
    def commit_index(self) -> int:
        return 0 if self._parts is None else self._parts.core.commit_index()

    @property
    def leader_commit_index(self) -> int:
        """The commit index that a leader last announced, which may be beyond this node's log."""
        return 0 if self._parts is None else self._parts.core.leader_commit_index()

    @property
    def applied_index(self) -> int:
        return 0 if self._parts is None else self._parts.core.applied_index()

    @property
    def last_index(self) -> int:
        """Index of the last entry in this node's log, committed or not."""
        return 0 if self._parts is None else self._parts.journal.last_index

    @property
    def is_serving(self) -> bool:
        """Whether this node leads and the first entry of its term is committed and applied here."""
        return self._running and self._started.core.own_term_applied()

    @property
    def has_vote(self) -> bool:
        """Whether this node may vote. A rejoining node may not until it has caught up."""
        return self._parts is None or not self._parts.core.rejoin.rejoining

    @property
    def has_new_folder(self) -> bool:
        """Whether this is the first start of a node on its data folder."""
        folder = self._storage.folder
        return folder is not None and folder.incarnation.starts == 1

    def subscribe(self, callback: Callable[[LeaderEvent], None]) -> None:
        """Registers a callback for later leadership changes, which it receives in order.

        The callback is never called from inside PySyncObj or while an entry is being applied.
        """
        self._events.subscribers.append(callback)

    def peer_status(self) -> list[PeerStatus]:
        """Returns the status of each other member, in the order of the member list."""
        core = self._started.core if self._running else None
        transport = None if self._parts is None else self._parts.transport
        return [
            PeerStatus(
                id=node.id,
                reachable=core is not None and core.is_connected(node),
                match_index=None if core is None else core.match_index(node),
                schema=None if transport is None else transport.schemas.get(node.id),
                held_schema=0 if transport is None else transport.held_schemas.get(node.id, 0),
                has_vote=core is None or core.rejoin.has_vote(node),
                fitness=None if core is None or core.clocks is None else core.clocks.of(node),
                replication_fault="" if core is None else core.replication_fault(node),
                join_progress=self.membership.waiting_for(node.id) if self.is_serving else "",
            )
            for node in self.members.peers
        ]

    # Rejoining, fitness and certificates.

    def _on_admitted(self) -> None:
        """Durably records that this node can vote again, and reports that on new connections."""
        parts = self._started
        self._storage.record(parts.folder.end_rejoin)
        parts.transport.introduce_as(self._network.identity(parts.folder))

    @property
    def disk_low(self) -> bool:
        """Whether free disk space is so low that at most internal writes are accepted."""
        return self._parts is not None and self._parts.disk_monitor.low

    def fitness(self) -> Fitness:
        """Returns this node's reasons not to lead, if any. They are also reported to its peers."""
        reasons = [DISK_LOW] if self.disk_low else []
        snapshots = None if self._parts is None else self._parts.snapshots
        if snapshots is not None and snapshots.keeps_failing:
            reasons.append("its snapshot files keep failing")
        if not self._fit():
            reasons.append("it is marked unfit to lead")
        if self._clock is None:
            return Fitness(tuple(reasons))
        return Fitness((*reasons, *self._clock.unfit()), self._clock.tzdata, self.count_standbys())

    def _send_snapshot(self, node: PeerNode) -> bool:
        snapshots = self._started.snapshots
        if snapshots is None:
            raise AssertionError("the log was compacted, but snapshots are disabled")
        return snapshots.send(node)

    def note_call(self) -> None:
        """Records that an API call has arrived. During a herd, proposals then pause briefly.

        The pause gives the event loop time to accept further calls; see `_proposals.CALL_GAP_S`.
        """
        self._proposals.call_arrived = True

    def use_tls(self, contexts: tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
        """Replaces the certificates of a running engine. Established links stay open."""
        if self._parts is not None:
            self._parts.transport.use_tls(contexts)

    # Checking and queueing proposals.

    def _check_serving(self) -> None:
        if not self._running:
            raise EngineStopped(f"node {self._id} is not running")
        if not self.is_serving:
            raise self._not_leader()

    def _not_leader(self) -> NotLeader:
        leader_id = self.leader_id
        # A leader that is not serving yet must not redirect callers to itself.
        return NotLeader(None if leader_id == self._id else leader_id, self.term)

    def _submit(self, commands: Sequence[bytes], size: int, *, reserved: bool) -> Proposal:
        # `serving_term` may be out of date, as this node may have lost leadership since `_pass`
        # last set it. That is safe: the proposal is queued with that term, and `_pass` fails the
        # proposals of a lost term before any of them enters the log.
        if self._events.serving_term is None or not self._running:
            self._check_serving()
        self._started.disk_monitor.check_space(reserved=reserved)
        term = self._events.serving_term or self.term
        return self._proposals.submit(commands, size, term=term, reserved=reserved)

    # The engine's main loop. Each `_pass` writes received entries to the journal, runs PySyncObj
    # once, writes what that appended, and publishes leadership events. The journal is synced in the
    # background.

    def _kick(self) -> None:
        if self._running and not self._kicked:
            self._kicked = True
            self._loop.call_soon(self._pass)

    def _on_timer(self) -> None:
        self._timer = None
        parts = self._started
        if self._loop.time() - self._disk_checked >= DISK_CHECK_S:
            self._disk_checked = self._loop.time()
            parts.disk_monitor.check()
            parts.leader_transfer.check_fitness()
            parts.core.share_progress()
            self._log_backlog()
        if parts.core.clocks is not None:
            parts.core.clocks.tick()
        parts.leader_transfer.check_disk_speed(parts.journal.durable_index)
        if parts.snapshots is not None:
            parts.snapshots.prune_transfers(parts.core.needs_snapshot)
        parts.membership.promote_if_ready()
        if parts.journal.dirty and self.is_serving:
            self._wake_within(0)  # Wake early, so that `check_disk_speed` can time the sync.
        self._pass()

    def _wake_within(self, seconds: float) -> None:
        when = self._loop.time() + min(max(seconds, SLEEP_MIN_S), SLEEP_MAX_S)
        if self._timer is not None:
            if self._timer_time <= when + SLEEP_MIN_S:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(when, self._on_timer) if self._running else None
        self._timer_time = when

    def _pass(self) -> None:
        # Clear the flag first, so that an event during this call schedules another `_pass`.
        self._kicked = False
        if not self._running:
            return
        parts = self._started
        try:
            if self._loop.time() - self._last_pass > STALL_S:
                parts.poller.read_now()
            if not self._is_running():
                return  # A message that `read_now` handled has stopped the engine.
            self._flush()
            if self._awaits_own_sync():
                return
            parts.core.doTick(0)
            if parts.snapshots is not None:
                parts.snapshots.advance()
            self._fail_lost()
            parts.core.rounds.pump()
            parts.core.rejoin.pump()
            self._publish()
            self._end_turn()
            if self._more_to_do():
                self._kick()
        except Exception as error:
            self._fail(error)
        finally:
            self._last_pass = self._loop.time()
            sleep_s = 0 if self._turns else parts.core.time_to_deadline()
            if sleep_s > SLEEP_MAX_S / 2:  # A long sleep must not delay the periodic checks.
                sleep_s = min(sleep_s, self._disk_checked + DISK_CHECK_S - self._last_pass)
            self._wake_within(sleep_s)

    def _is_running(self) -> bool:
        return self._running

    def _flush(self) -> None:
        self._started.disk_monitor.flush()

    def _on_disk_stuck(self) -> None:
        """Steps down because the disk is full. A sole voter stays leader and rejects proposals."""
        core = self._started.core
        if not self.members.alone and core.is_leader():
            logger.error("%s: stepping down because the disk is full", self._id)
            core.step_down()

    def _log_backlog(self) -> None:
        behind = self.commit_index - self.applied_index
        now = self._loop.time()
        if behind > CATCH_UP_ENTRIES and now - self._backlog_logged_at > CATCH_UP_LOG_PERIOD_S:
            self._backlog_logged_at = now
            logger.info("%s: %d committed entries are still to be applied", self._id, behind)

    def _awaits_own_sync(self) -> bool:
        # If this node is the only voter, PySyncObj commits an entry on its next tick, so the tick
        # must wait until the entry is durable. With more voters no wait is needed, because
        # `MessageRules` does not count the followers' acks until the entry is durable here.
        return self.members.alone and self._started.journal.dirty

    def _on_synced(self) -> None:
        """Handles the end of a background journal sync, and stops the engine if the sync failed."""
        if not self._running:
            return
        parts = self._started
        try:
            if parts.journal.complete():
                parts.core.rules.release()
                self._flush()
                if self.members.alone or parts.core.has_work():
                    self._pass()
        except Exception as error:
            self._fail(error)

    def _more_to_do(self) -> bool:
        # `_pass` must run again at once while entries are being applied or the state is being
        # copied for a snapshot, because each call does only part of that work. It must also run
        # again if the only voter has entries to commit, because no ack will arrive to trigger it.
        core = self._started.core
        if not self._may_apply():
            return True
        alone = self.members.alone and core.is_leader() and core.commit_index() < self.last_index
        behind = core.applied_index() < core.commit_index()
        return alone or (behind and not core.applies_later())

    def _on_progress(self) -> None:
        """Schedules `_pass`, because a message or another event has given the engine work."""
        self._kick()

    # Batches.

    def _append_batch(self) -> bool:
        """Appends queued proposals as one log entry if they are ready; returns whether it did."""
        waiting = self._proposals
        if waiting.in_flight is not None or not waiting.queued_ops:
            return False
        self._fail_lost()
        parts = self._started
        if not self.is_serving or waiting.is_held() or parts.leader_transfer.under_way:
            return False
        units, ops = waiting.take()
        if not units:
            return False
        commands = [command for unit in units for command in unit.commands]
        index = parts.core.append(encode_entry(self._stamp(), commands))
        waiting.begin(index, parts.core.current_term(), ops, units)
        return True

    def _apply_entry(self, index: int, term: int, entry: bytes) -> None:
        results: Sequence[object] = ()
        if entry[:1] == REGULAR:
            results = apply_commands(self._apply, index, entry)
        elif entry[:1] == MEMBERSHIP:
            self._apply_configuration(Configuration.from_entry(entry))
        snapshots = self._started.snapshots
        if snapshots is not None:
            snapshots.after_entry(index, term, len(entry))
        self._proposals.applied(index, term, results)

    def _apply_configuration(self, committed: Configuration) -> None:
        logger.info(
            "%s: from entry %d the voters are %s; learner: %s",
            self._id, committed.index, ", ".join(committed.voters), committed.learner or "none",
        )  # fmt: skip
        self.members.commit(committed)

    def _may_apply(self) -> bool:
        snapshots = self._started.snapshots
        return snapshots is None or not snapshots.copying

    # Waiting for a majority to confirm this leader, and for the next `_pass`.

    async def _round(self, timeout: float) -> int:
        """Waits until a majority answers a ping round begun after the call; returns its number."""
        future: asyncio.Future[int] = self._loop.create_future()
        self._started.core.rounds.join(future)
        if not self._rounds_kicked:
            # Send the pings in the next event loop iteration, so that all callers in this iteration
            # share them.
            self._rounds_kicked = True
            self._loop.call_soon(self._begin_round)

        def expire(timeout: float) -> None:
            if not future.done():
                future.set_exception(self._not_confirmed(timeout))

        deadline = self._deadlines.enter(timeout, expire)
        try:
            return await future
        finally:
            deadline.leave()

    def _not_confirmed(self, timeout: float) -> NotLeader:
        reason = f"leadership was not confirmed by a majority within {timeout:g} s"
        return NotLeader(None, self.term, reason)

    def _begin_round(self) -> None:
        self._rounds_kicked = False
        if self._running:
            parts = self._started
            parts.poller.call(parts.core.rounds.pump)

    async def _turn(self) -> None:
        """Waits until `_pass` has run again. Raises EngineStopped if the engine stops first."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._turns.append(future)
        self._wake_within(0)
        await future
        if not self._running:
            raise EngineStopped(f"node {self._id} has stopped")

    def _end_turn(self) -> None:
        turns, self._turns = self._turns, []
        for future in turns:
            if not future.done():
                future.set_result(None)

    # Leadership.

    def _fail_lost(self) -> None:
        """Fails the proposals and reads of a term in which this node no longer leads."""
        core = self._started.core
        term = self.term if self._running and core.is_leader() else None
        core.rounds.fail_lost(term, self._not_leader)
        self._proposals.fail_lost(term, self._not_leader)

    def _publish(self) -> None:
        self._events.publish(self.term, self.leader_id, serving=self.is_serving)

    # Shutdown.

    def _fail(self, error: BaseException) -> None:
        """Stops the engine on a fatal error, and reports only the first such error."""
        if not self._running:
            return
        if isinstance(error, NodeRemoved):
            # The mark is not essential, because peers refuse a removed node anyway.
            with contextlib.suppress(OSError):
                self._started.folder.mark_removed()
        else:
            traceback = None if isinstance(error, OPERATOR_ERRORS) else error
            logger.critical("node %s must stop: %s", self._id, error, exc_info=traceback)
        self._halt()
        self._on_fatal(error)

    def _halt(self) -> None:
        if not self._running:
            return
        self._running = False
        parts = self._started
        self._loop.remove_reader(parts.syncer.fileno())
        if self._timer is not None:
            self._timer.cancel()
        self._proposals.close()
        parts.core.destroy()
        parts.poller.close()
        self._fail_lost()
        self._proposals.fail_queue(lambda: EngineStopped(f"node {self._id} has stopped"))
        self._end_turn()
        try:
            self._publish()
        except Exception:
            logger.exception("a subscriber raised while the node was stopping")

    def _close(self) -> None:
        self._opened.close()
        self._storage.close()


class _CoreHooks:
    """Exposes the engine's private callbacks to `RaftCore`."""

    def __init__(self, engine: Engine) -> None:
        self.apply_entry = engine._apply_entry
        self.may_apply = engine._may_apply
        self.append_batch = engine._append_batch
        self.after_send = engine._flush
        self.send_snapshot = engine._send_snapshot
        self.on_progress = engine._on_progress
        self.on_admitted = engine._on_admitted
