"""Takes, sends, installs and compares snapshots. The file format is in storage/snapshot.py.

A checkpoint (a periodic snapshot) is due after a set number of log entries or bytes. That depends
only on the log, so members with the same options take checkpoints after the same entries. They
exchange a digest (a hash) of the state at each checkpoint, and a member that disagrees with a
majority stops. The state is hashed and not the entries, because Raft already keeps the logs equal
and only the resulting state can diverge. The digest is a by-product of encoding the snapshot.

A follower that needs compacted entries is sent the newest snapshot file, with a few chunks in
flight. Neither end holds the file in memory. The follower verifies the file. If it rejects the file
and asks for all of it again, the leader verifies its own copy. A damaged, missing or unreadable
file is replaced with a snapshot of the current state.
"""

import asyncio
import errno
import hashlib
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from tocsin_node.raft._bursts import Bursts, is_worth_a_snapshot
from tocsin_node.raft._comparison import Comparison
from tocsin_node.raft._configuration_log import ConfigurationLog
from tocsin_node.raft._frames import Message
from tocsin_node.raft.configuration import Configuration
from tocsin_node.raft.errors import SnapshotDamaged, SnapshotFailed, StateDiverged
from tocsin_node.raft.members import Members
from tocsin_node.raft.storage.disk import Disk
from tocsin_node.raft.storage.journal import Journal
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.snapshot import (
    KEPT,
    Captured,
    Incoming,
    Snapshot,
    SnapshotHooks,
    SnapshotStore,
)
from tocsin_node.runtime.tasks import spawn

CHUNK_BYTES = 256 * 1024
WINDOW_BYTES = 4 * CHUNK_BYTES
# If a follower acknowledges no new snapshot data for this long, the leader resends from the last
# acknowledged offset.
RESEND_S = 2.0
# The snapshot thread encodes for WORK_S (at least one chunk), then sleeps for SLEEP_FACTOR times as
# long. That leaves the GIL to the event loop, and leaves CPU for other nodes on the same machine,
# which take their snapshots at the same time.
WORK_S = 0.0005
SLEEP_FACTOR = 3
# This replaces SLEEP_FACTOR while a backup, a follower or the next periodic snapshot is waiting for
# the snapshot thread.
SLEEP_FACTOR_URGENT = 1
# It then also sleeps at most this many times as long as the other threads have just run, so an idle
# node does not keep anybody waiting.
SLEEP_FACTOR_OTHERS = 20
SLEEP_MAX_S = 0.2
# While the process's other threads are busy, the snapshot thread takes extra sleeps of SLEEP_MAX_S,
# up to this many per snapshot (30 seconds in all). Most herds end within that time. The delay is
# safe, because the log keeps every entry meanwhile.
BUSY_SLEEPS_MAX = 150
BUSY_SHARE = 0.15  # the share of one core above which the other threads count as busy
# A node that has more committed entries than this to apply postpones encoding a snapshot.
BEHIND_MAX = 100
# A node is unfit to lead if it finds a snapshot file damaged, or cannot write its replacement,
# FAULTS_MAX times within FAULTS_WINDOW_S.
FAULTS_MAX = 3
FAULTS_WINDOW_S = 300.0
# The members' state hashes are remembered for this many of the latest snapshots.
_COMPARED_KEPT = 4

BeforeSnapshot = Callable[[], asyncio.Future[Any] | None]

logger = logging.getLogger(__name__)


class Core(Protocol):
    def now(self) -> float: ...
    def is_leader(self) -> bool: ...
    def is_connected(self, node: Any) -> bool: ...
    def current_term(self) -> int: ...
    def commit_index(self) -> int: ...
    def applied_index(self) -> int: ...
    def last_position(self) -> tuple[int, int]: ...
    def send(self, node: Any, message: Message) -> None: ...
    def hear_leader(self, node: Any, term: int) -> None: ...
    def hear_follower(self, node: Any) -> None: ...
    def install(self, index: int) -> None: ...


@dataclass
class _Transfer:
    """The progress of sending a snapshot to one follower."""

    snapshot: Snapshot
    fd: int
    term: int
    confirmed: int = 0
    sent: int = 0
    progress_at: float = 0.0


class Snapshots:
    """Manages this node's snapshots, and owns their files while the node runs.

    Args:
        kept: the complete snapshots, newest first.
        run: runs a function in the snapshot thread.
        before_snapshot: as `Engine.before_snapshot`.
    """

    def __init__(
        self,
        *,
        core: Core,
        node_id: str,
        members: Members,
        configurations: ConfigurationLog,
        store: SnapshotStore,
        kept: list[Snapshot],
        journal: Journal,
        disk: Disk,
        hooks: SnapshotHooks,
        every_entries: int,
        every_bytes: int,
        run: Callable[[Callable[[], Any]], asyncio.Future[Any]],
        on_fatal: Callable[[BaseException], None],
        on_progress: Callable[[], None],
        before_snapshot: BeforeSnapshot = lambda: None,
    ) -> None:
        self._core = core
        self._id = node_id
        self._members = members
        self._configurations = configurations
        # The member list to store in the snapshot that is being taken.
        self._configuration: Configuration | None = None
        self._store = store
        self._kept = kept
        self._journal = journal
        self._disk = disk
        self._hooks = hooks
        self._every_entries = every_entries
        self._every_bytes = every_bytes
        self._run = run
        self._on_fatal = on_fatal
        self._on_progress = on_progress
        self._before_snapshot = before_snapshot
        self._awaited: asyncio.Future[Any] | None = None  # by the snapshot that is being taken
        self._entries = 0
        self._bytes = 0
        self._bursts = Bursts()
        self.comparison = Comparison(
            core,
            members,
            form=lambda: hooks.form,
            digest=self._digest_state,
            checkpoint=lambda index: self._checkpoint(index, journal.term_at(index) or 0),
            checkpoint_index=kept[0].at if kept else journal.first_index,
        )
        self._busy = False
        # True if a follower needs the snapshot in progress, or the next one is already due.
        self._overdue = False
        # When a snapshot file last failed to be written or read. Sending then pauses briefly.
        self._failed_at: float | None = None
        self._fault_times: deque[float] = deque(maxlen=FAULTS_MAX)
        self._verifying = False
        # True while a damaged snapshot is being replaced. Its file is deleted only afterwards.
        self._replacing = False
        self._thread_tasks = 0  # tasks running or queued in the snapshot thread
        # Copies of the state that are in progress, each with the future that receives it.
        self._copies: deque[tuple[Captured, asyncio.Future[Captured]]] = deque()
        # A copy of the state that is written once this node has applied most of its backlog.
        self._postponed: tuple[Base, Captured] | None = None
        self._transfers: dict[Any, _Transfer] = {}
        self._incoming: Incoming | None = None
        self._incoming_base: Base | None = None
        self._installing = False
        self._digests: dict[int, dict[str, bytes]] = {}
        self._closed = False

    @property
    def newest(self) -> Snapshot | None:
        return self._kept[0] if self._kept else None

    @property
    def keeps_failing(self) -> bool:
        """Whether snapshot files failed `FAULTS_MAX` times recently, making this node unfit."""
        times = self._fault_times
        return len(times) == FAULTS_MAX and self._core.now() - times[0] < FAULTS_WINDOW_S

    # Checkpoints.

    def after_entry(self, index: int, term: int, size_bytes: int) -> None:
        """Takes a periodic snapshot if one is due after this entry, which was just applied."""
        self._entries += 1
        self._bytes += size_bytes
        self._bursts.add(size_bytes)
        if self._entries >= self._every_entries or self._bytes >= self._every_bytes:
            self.comparison.note_checkpoint(index)
            self._checkpoint(index, term)
        self.comparison.reached(index)

    def _checkpoint(self, index: int, term: int) -> None:
        self._entries = self._bytes = 0
        self._bursts.reset()
        if self._postponed is not None and not self._is_held():
            self._write()  # The next snapshot is already due, so write the postponed one now.
        self._overdue = self._busy
        if self._busy:
            return  # The previous snapshot is still being written, so skip this one.
        self._start(index, term)

    def _start_now(self) -> None:
        index = self._core.applied_index()
        self._start(index, self._journal.term_at(index) or 0)

    def _start(self, index: int, term: int) -> None:
        self._busy = True
        self._configuration = self._configurations.at(index)
        self._awaited = self._before_snapshot()
        copied = self._capture()
        copied.add_done_callback(partial(self._guard, partial(self._copied, Base(index, term))))

    def _capture(self) -> asyncio.Future[Captured]:
        """Starts copying the state. The future is done when the copy is complete.

        Each call of `advance` copies one part, and no log entry is applied until the last part is
        done.
        """
        future: asyncio.Future[Captured] = asyncio.get_running_loop().create_future()
        self._copies.append((self._hooks.capture(), future))
        self._on_progress()
        return future

    @property
    def copying(self) -> bool:
        """Whether the state is being copied. No log entry may be applied meanwhile."""
        return bool(self._copies)

    def advance(self) -> None:
        """Copies the next part of the state, and writes a postponed snapshot after catching up.

        A node with many committed entries still to apply postpones writing a snapshot. Otherwise,
        after a cluster restart, every node would spend time on a snapshot before any of them could
        serve.
        """
        if self._postponed is not None and not (self._is_behind() or self._is_held()):
            self._write()
        if self._bursts.has_ended(self._core.now()):
            self._after_burst()
        if self._copies:
            captured, future = self._copies[0]
            if future.cancelled() or not captured.copy_on():
                self._copies.popleft()
                if not future.cancelled():
                    future.set_result(captured)

    def _after_burst(self) -> None:
        size = self.newest.size_bytes if self.newest else 0
        if not self._busy and is_worth_a_snapshot(
            self._bytes, every_bytes=self._every_bytes, snapshot_bytes=size
        ):
            self.comparison.request_checkpoint()

    def _copied(self, base: Base, future: asyncio.Future[Captured]) -> None:
        self._postponed = (base, future.result())
        if not (self._is_behind() or self._is_held()):
            self._write()

    def _is_held(self) -> bool:
        """Whether the snapshot still waits for `before_snapshot`. A replacement does not."""
        return self._awaited is not None and not self._awaited.done() and not self._replacing

    def _is_behind(self) -> bool:
        return self._core.commit_index() - self._core.applied_index() > BEHIND_MAX

    def _write(self) -> None:
        assert self._postponed is not None, "there is nothing to write"
        (base, captured), self._postponed = self._postponed, None
        logger.info("%s: writing a snapshot at entry %d", self._id, base.at)
        chunks = _throttled(self._until_closed(captured.chunks()), self._may_slow_down)
        written = self._in_thread(
            partial(self._store.write, base, chunks, configuration=self._configuration)
        )
        written.add_done_callback(partial(self._guard, self._written))

    def _written(self, future: asyncio.Future[Any]) -> None:
        self._busy = False
        try:
            snapshot: Snapshot = future.result()
        except OSError as error:
            # Nothing is lost: the journal still has every entry, and another snapshot is taken when
            # the next one is due.
            logger.error("%s: a snapshot could not be written: %s", self._id, error)
            self._failed_at = self._core.now()
            if self._replacing:
                self._fault_times.append(self._failed_at)
            return
        logger.info(
            "%s: snapshot at entry %d, %d bytes", self._id, snapshot.at, snapshot.size_bytes
        )
        self._keep(snapshot)
        self._note_digest(self._id, snapshot.at, snapshot.digest)
        for peer in self._members.peers:
            self._send_digest(peer, snapshot.at, snapshot.digest, answer=True)

    def _keep(self, snapshot: Snapshot) -> None:
        others = [kept for kept in self._kept if kept.at != snapshot.at]
        self._kept = sorted([snapshot, *others], key=lambda kept: kept.at, reverse=True)[:KEPT]
        oldest = self._kept[-1].at
        if len(self._kept) == KEPT:
            # Keep the entries that a follower will need after the snapshot that it is receiving.
            bounds = [transfer.snapshot.at for transfer in self._transfers.values()]
            self._remove(self._journal.compact(min([oldest, *bounds])), self._kept)
        elif self._replacing:
            self._remove([], self._kept)
        self._replacing = False

    def _remove(self, segments: list[Path], keep: list[Snapshot]) -> None:
        def remove() -> None:
            for path in segments:
                self._disk.remove(path)
            self._store.forget(keep)

        self._in_thread(remove).add_done_callback(partial(self._guard, _result))

    async def backup(self, path: Path) -> Snapshot:
        """Writes the current state to a backup file. Periodic snapshots continue meanwhile."""
        index = self._core.applied_index()
        term = self._journal.term_at(index)
        if term is None:
            raise AssertionError(f"the log does not know entry {index}, which was applied last")
        captured, base = await self._capture(), Base(index, term)
        chunks = _throttled(self._until_closed(captured.chunks()), lambda: False)
        snapshot: Snapshot = await self._in_thread(
            lambda: self._store.write(base, chunks, path=path)
        )
        await self._in_thread(partial(self._verify, snapshot))
        return snapshot

    def _verify(self, snapshot: Snapshot) -> None:
        deque(self._until_closed(self._store.verify(snapshot)), maxlen=0)

    def _in_thread(self, function: Callable[[], Any]) -> asyncio.Future[Any]:
        """Queues a function for the snapshot thread, which runs them in order."""
        self._thread_tasks += 1
        future = self._run(function)
        future.add_done_callback(self._thread_task_done)
        return future

    def _thread_task_done(self, future: asyncio.Future[Any]) -> None:
        self._thread_tasks -= 1

    def _may_slow_down(self) -> bool:
        """Whether the snapshot thread may slow down, because nothing is waiting for it.

        It must not slow down once another task, a follower or the next periodic snapshot is
        waiting, because a delay lets the log grow and keeps the copy of the state in memory.
        """
        return self._thread_tasks <= 1 and not (self._closed or self._overdue)

    # Digests.

    def _digest_state(self) -> asyncio.Future[bytes]:
        copied = self._capture()

        async def digest() -> bytes:
            chunks = _throttled(self._until_closed((await copied).chunks()), lambda: False)
            found: bytes = await self._in_thread(partial(_hash, chunks))
            return found

        return spawn(digest(), "hashing the state", expected=(SnapshotFailed,))

    def handle_digest(self, node: Any, message: Message) -> None:
        if "request" in message:
            self.comparison.handle_request(message)
            return
        if message["form"] != self._hooks.form:
            # The peer runs a release that encodes the state differently, so its digest cannot be
            # compared with this node's.
            return
        index = message["index"]
        self._note_digest(node.id, index, message["digest"])
        if message["answer"]:
            self.comparison.note_peer_checkpoint(index)
        own = self._digests.get(index, {}).get(self._id)
        if message["answer"] and own is not None:
            self._send_digest(node, index, own, answer=False)

    def _send_digest(self, node: Any, index: int, digest: bytes, *, answer: bool) -> None:
        form = self._hooks.form
        self._core.send(
            node,
            {
                "type": "state_digest",
                "index": index,
                "form": form,
                "digest": digest,
                "answer": answer,
            },
        )

    def _note_digest(self, node_id: str, index: int, digest: bytes) -> None:
        found = self._digests.setdefault(index, {})
        found[node_id] = digest
        while len(self._digests) > _COMPARED_KEPT:
            del self._digests[min(self._digests)]
        own = found.get(self._id)
        if own is None:
            return
        needed = self._members.quorum
        of_voters = [found[id_] for id_ in self._members.voters if id_ in found]
        for other in of_voters:
            if other != own and of_voters.count(other) >= needed:
                raise StateDiverged(index, own.hex(), other.hex())

    # Sending.

    def send(self, node: Any) -> bool:
        """Sends the next snapshot chunks to a follower that needs compacted entries.

        Returns:
            Whether it sent a message, which also tells the follower that its leader is alive.
        """
        transfer, needed = self._transfers.get(node), self._journal.readable_after
        term = self._core.current_term()
        if transfer is None or transfer.term != term or transfer.snapshot.at < needed:
            self._drop(node)
            transfer = self._begin_transfer(node)
            if transfer is None:
                return False
            self._transfers[node] = transfer
        if self._core.now() - transfer.progress_at > RESEND_S:
            transfer.sent = transfer.confirmed
            transfer.progress_at = self._core.now()
        if not self._fill_window(node, transfer):
            if node not in self._transfers:
                return False
            self._send_chunk(node, transfer, b"")
        return True

    def _begin_transfer(self, node: Any) -> _Transfer | None:
        """Opens the newest snapshot for sending to a follower.

        Returns None if no readable snapshot covers the entries that the log cannot supply.
        """
        newest, now = self.newest, self._core.now()
        if self._failed_at is not None:
            if now >= self._failed_at + RESEND_S:
                self._failed_at = None
                self._journal.retry_reads()
            return None
        if newest is None or newest.at < self._journal.readable_after:
            self._overdue = True
            if not self._busy:
                logger.warning("%s: the log lacks entries that node %s needs", self._id, node)
                self._start_now()
            return None
        try:
            fd = self._store.open(newest)
        except OSError as error:
            self._discard(newest, error)
            return None
        logger.info("%s: sending node %s the snapshot at %d", self._id, node, newest.at)
        return _Transfer(newest, fd, self._core.current_term(), progress_at=now)

    def _fill_window(self, node: Any, transfer: _Transfer) -> bool:
        sent = False
        size = transfer.snapshot.size_bytes
        while transfer.sent < min(size, transfer.confirmed + WINDOW_BYTES):
            wanted = min(CHUNK_BYTES, size - transfer.sent)
            try:
                data = self._store.read_at(transfer.snapshot, transfer.fd, wanted, transfer.sent)
            except (SnapshotDamaged, OSError) as error:
                self._drop(node)
                self._discard(transfer.snapshot, error)
                break
            self._send_chunk(node, transfer, data)
            transfer.sent += len(data)
            sent = True
        return sent

    def _send_chunk(self, node: Any, transfer: _Transfer, data: bytes) -> None:
        self._core.send(
            node,
            {
                "type": "snapshot_chunk",
                "term": transfer.term,
                "index": transfer.snapshot.at,
                "index_term": transfer.snapshot.term,
                "size": transfer.snapshot.size_bytes,
                "offset": transfer.sent,
                "data": data,
            },
        )

    def handle_ack(self, node: Any, message: Message) -> None:
        transfer = self._transfers.get(node)
        if message["term"] != self._core.current_term() or not self._core.is_leader():
            return
        self._core.hear_follower(node)
        if transfer is None or message["index"] != transfer.snapshot.at:
            return
        if message["offset"] < transfer.confirmed:
            if transfer.sent >= transfer.snapshot.size_bytes:
                self._suspect(transfer.snapshot)  # The follower rejected the whole file.
            transfer.sent = message["offset"]  # Resend from the offset that the follower has.
        if message["offset"] != transfer.confirmed:
            transfer.confirmed = message["offset"]
            transfer.progress_at = self._core.now()
        transfer.sent = max(transfer.sent, transfer.confirmed)
        self._fill_window(node, transfer)

    def prune_transfers(self, needed: Callable[[Any], bool]) -> None:
        """Stops sending snapshots to followers that have disconnected or no longer need one."""
        for node in list(self._transfers):
            if not (self._core.is_leader() and self._core.is_connected(node) and needed(node)):
                self._drop(node)

    def _drop(self, node: Any) -> None:
        transfer = self._transfers.pop(node, None)
        if transfer is not None:
            self._store.close(transfer.fd)

    # Verifying and replacing damaged snapshot files.

    def _suspect(self, snapshot: Snapshot) -> None:
        if not self._verifying:
            self._verifying = True
            future = self._in_thread(partial(self._verify, snapshot))
            future.add_done_callback(partial(self._guard, partial(self._verified, snapshot)))

    def _verified(self, snapshot: Snapshot, future: asyncio.Future[None]) -> None:
        self._verifying = False
        # Restart the transfers even if the file is intact, because their open descriptors may refer
        # to an earlier file at the same path.
        self._drop_transfers_of(snapshot)
        try:
            future.result()
        except (SnapshotDamaged, OSError) as error:
            self._discard(snapshot, error)

    def _discard(self, snapshot: Snapshot, error: SnapshotDamaged | OSError) -> None:
        """Replaces a damaged snapshot. Its file is deleted only once the new one is durable."""
        self._failed_at = self._core.now()
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            logger.error("%s: cannot open a snapshot: %s", self._id, error)
            return
        self._drop_transfers_of(snapshot)
        if snapshot not in self._kept:
            return  # A newer snapshot has already replaced the damaged one.
        if isinstance(error, OSError):
            cause = f"snapshot {snapshot.path} cannot be read: {error.strerror}"
        else:
            cause = str(error)
        logger.error("%s: %s; replacing it with a new snapshot", self._id, cause)
        self._kept = [kept for kept in self._kept if kept != snapshot]
        self._fault_times.append(self._failed_at)
        self._replacing = self._overdue = True
        if not self._busy:
            self._start_now()

    def _drop_transfers_of(self, snapshot: Snapshot) -> None:
        for node, transfer in list(self._transfers.items()):
            if transfer.snapshot == snapshot:
                self._drop(node)

    # Receiving.

    def handle_chunk(self, node: Any, message: Message) -> None:
        if message["term"] < self._core.current_term():
            self._core.send(node, {"type": "stale_term", "term": self._core.current_term()})
            return
        self._core.hear_leader(node, message["term"])
        base = Base(message["index"], message["index_term"])
        applied = self._core.applied_index()
        if base.at <= applied or self._journal.term_at(base.at) == base.term:
            # This node needs no snapshot, because it already has the entries up to `base`.
            # Acknowledge those, and any later entries that it has applied: applied entries are
            # committed, so they match the leader's.
            match = max(base.at, applied)
            ack = {"type": "next_node_idx", "next_node_idx": match + 1}
            self._core.send(node, ack | {"reset": False, "success": True})
            return
        if not self._installing:
            try:
                if self._journal.blocked:
                    raise OSError(errno.ENOSPC, "the journal is out of disk space")
                self._take_chunk(base, message)
            except OSError as error:
                # The disk may be full. The transfer restarts when the leader sends its next chunk.
                logger.error("%s: a snapshot cannot be received: %s", self._id, error)
                self._drop_incoming()
        offset = 0
        if self._incoming is not None and self._incoming_base == base:
            offset = self._incoming.received_bytes
        self._core.send(
            node,
            {
                "type": "snapshot_ack",
                "term": self._core.current_term(),
                "index": base.at,
                "offset": offset,
            },
        )
        self._on_progress()

    def _drop_incoming(self) -> None:
        if self._incoming is not None:
            self._incoming.close()
        self._incoming = self._incoming_base = None

    def _take_chunk(self, base: Base, message: Message) -> None:
        incoming = self._incoming
        if (
            incoming is None
            or self._incoming_base != base
            or incoming.size_bytes != message["size"]
        ):
            if incoming is not None:
                incoming.close()
            incoming = self._incoming = self._store.receive(message["size"])
            self._incoming_base = base
            logger.info("%s: receiving a snapshot at entry %d", self._id, base.at)
        incoming.add(message["offset"], message["data"])
        if incoming.complete:
            self._installing = True
            future = self._in_thread(partial(self._build, incoming, base))
            future.add_done_callback(partial(self._guard, self._built))

    def _build(self, incoming: Incoming, base: Base) -> tuple[Snapshot, Callable[[], None]]:
        snapshot = self._store.accept(incoming)
        if snapshot.base != base:
            raise SnapshotDamaged(snapshot.path, 0, f"expected the snapshot at entry {base.at}")
        return snapshot, self._hooks.restore(self._until_closed(self._store.read(snapshot)))

    def _built(self, future: asyncio.Future[Any]) -> None:
        self._installing = False
        self._incoming = self._incoming_base = None
        try:
            snapshot, use = future.result()
        except (SnapshotDamaged, OSError) as error:
            logger.error("%s: cannot install the received snapshot: %s", self._id, error)
            return
        if snapshot.at <= self._core.applied_index():
            return  # This node has applied the snapshot's entries in the meantime.
        if self._journal.term_at(snapshot.at) != snapshot.term:
            segments = self._journal.replace(snapshot.base)
            self._kept = [snapshot]
            self._remove(segments, self._kept)
        else:
            self._keep(snapshot)
        self._core.install(snapshot.at)
        self._configurations.load(snapshot)
        use()
        self._entries = self._bytes = 0
        logger.info("%s: installed the snapshot at entry %d", self._id, snapshot.at)
        self.comparison.reached(snapshot.at)
        self._on_progress()

    # Shutdown.

    def close(self) -> None:
        self._closed = True
        for _, future in self._copies:
            if not future.done():
                future.set_exception(SnapshotFailed("the node is stopping"))
        self._copies.clear()
        for node in list(self._transfers):
            self._drop(node)
        if self._incoming is not None and not self._installing:
            self._incoming.close()

    def _until_closed(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            if self._closed:
                raise SnapshotFailed("the node is stopping")
            yield chunk

    def _guard(
        self, callback: Callable[[asyncio.Future[Any]], None], future: asyncio.Future[Any]
    ) -> None:
        """Runs a future's callback and stops the node if it raises, as asyncio would only log."""
        if future.cancelled():
            return
        if self._closed:
            future.exception()  # Retrieve any exception, so that asyncio does not log it.
            return
        try:
            callback(future)
        except Exception as error:
            self._on_fatal(error)


def _throttled(chunks: Iterator[bytes], may_slow_down: Callable[[], bool]) -> Iterator[bytes]:
    """Yields the chunks, sleeping between them so that other threads get the GIL."""
    began, others, busy_sleeps = time.monotonic(), _OtherThreads(), 0
    for chunk in chunks:
        yield chunk
        worked_s = time.monotonic() - began
        if worked_s >= WORK_S:
            wanted_s = SLEEP_FACTOR_OTHERS * others.just_used_s()
            if may_slow_down():
                time.sleep(min(SLEEP_MAX_S, SLEEP_FACTOR * worked_s))
            else:
                time.sleep(min(SLEEP_MAX_S, SLEEP_FACTOR_URGENT * worked_s, wanted_s))
            while busy_sleeps < BUSY_SLEEPS_MAX and may_slow_down() and others.are_busy():
                time.sleep(SLEEP_MAX_S)
                busy_sleeps += 1
            began = time.monotonic()


class _OtherThreads:
    """Measures the CPU use of this process, excluding the calling thread."""

    def __init__(self) -> None:
        self._since = time.monotonic()
        self._used_s = self._seen_s = self._cpu_s()
        self._busy = False

    def just_used_s(self) -> float:
        """Their CPU time since the last call."""
        before_s, self._seen_s = self._seen_s, self._cpu_s()
        return max(0.0, self._seen_s - before_s)

    def are_busy(self) -> bool:
        """Whether the other threads were busy in the last interval of at least `SLEEP_MAX_S`."""
        now = time.monotonic()
        if now - self._since >= SLEEP_MAX_S:
            used_s = self._cpu_s()
            self._busy = used_s - self._used_s > BUSY_SHARE * (now - self._since)
            self._since, self._used_s = now, used_s
        return self._busy

    @staticmethod
    def _cpu_s() -> float:
        return time.process_time() - time.thread_time()


def _hash(chunks: Iterator[bytes]) -> bytes:
    digest = hashlib.blake2b(digest_size=16)
    for chunk in chunks:
        digest.update(chunk)
    return digest.digest()


def _result(future: asyncio.Future[Any]) -> None:
    future.result()
