"""Opens a node's storage: claims the data folder, restores a snapshot and reads the journal."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from tocsin_node.raft._core import RaftCore
from tocsin_node.raft._snapshots import BeforeSnapshot, Snapshots
from tocsin_node.raft.errors import JournalFailed, SnapshotDamaged, StartRefused
from tocsin_node.raft.options import RaftOptions
from tocsin_node.raft.storage.datadir import DataDir
from tocsin_node.raft.storage.disk import Disk
from tocsin_node.raft.storage.journal import FIRST_INDEX, Journal
from tocsin_node.raft.storage.reserve import DiskReserve
from tocsin_node.raft.storage.snapshot import Snapshot, SnapshotHooks, SnapshotStore
from tocsin_node.raft.storage.syncer import Syncer
from tocsin_node.runtime.threads import shorten_switch_interval

# Progress is logged each time this many bytes of a snapshot have been read.
PROGRESS_BYTES = 64 * 1024 * 1024

logger = logging.getLogger("tocsin_node.raft.engine")


@dataclass
class Storage:
    """Opens and closes one engine's storage. Most fields are `Engine` arguments of that name."""

    data_dir: Path
    cluster_id: str
    node_id: str
    options: RaftOptions
    hooks: SnapshotHooks | None
    first_index: int
    rejoin: bool
    disk: Disk
    new_syncer: Callable[[], Syncer]
    shard_id: int = 0
    # Set by `claim`. The state machine already uses it while `open` restores a snapshot.
    folder: DataDir | None = None
    worker: ThreadPoolExecutor | None = None
    _opened: ExitStack = field(default_factory=ExitStack)

    def claim(self, founders: tuple[str, ...]) -> DataDir:
        """Locks the data folder, and creates it on the first start. Raises StartRefused."""
        folder = self.folder = DataDir.claim(
            self.data_dir,
            cluster_id=self.cluster_id,
            node_id=self.node_id,
            members=founders,
            rejoin=self.rejoin,
            first_index=self.first_index,
            shard_id=self.shard_id,
        )
        self._opened.callback(folder.release)
        return folder

    async def open(self, folder: DataDir) -> tuple[Journal, Syncer, list[Snapshot]]:
        """Restores the state; returns the journal, its syncer and the snapshots, newest first."""
        self.reserve = DiskReserve(
            self.data_dir,
            disk=self.disk,
            reserve_bytes=self.options.disk_reserve_bytes,
            margin_bytes=self.options.disk_margin_bytes,
        )
        self.reserve.check()
        syncer = self.new_syncer()
        self._opened.callback(syncer.close)
        self.snapshots = SnapshotStore(
            folder.snapshots_path, cluster_id=self.cluster_id, disk=self.disk
        )
        kept = await self._restore()
        journal = Journal.open(
            folder.journal_path,
            segment_bytes=self.options.segment_bytes,
            disk=self.disk,
            syncer=syncer,
            snapshot=kept[0].base if kept else None,
            # A rejoining node starts an empty log at the default index, whatever the cluster's
            # first index is. The leader then sends it everything that it lacks.
            first_index=FIRST_INDEX if folder.rejoining else self.first_index,
        )
        self._opened.callback(journal.close)
        self.record(folder.expect_journal)
        return journal, syncer, kept

    def start_snapshots(
        self,
        core: RaftCore,
        journal: Journal,
        kept: list[Snapshot],
        *,
        on_fatal: Callable[[BaseException], None],
        on_progress: Callable[[], None],
        before_snapshot: BeforeSnapshot,
    ) -> Snapshots | None:
        """Creates the snapshot manager and registers its handlers; None if snapshots are off."""
        if self.hooks is None:
            return None
        snapshots = Snapshots(
            core=core,
            node_id=self.node_id,
            members=core.members,
            configurations=core.configurations,
            store=self.snapshots,
            kept=kept,
            journal=journal,
            disk=self.disk,
            hooks=self.hooks,
            every_entries=self.options.snapshot_every_entries,
            every_bytes=self.options.snapshot_every_bytes,
            run=self.run,
            on_fatal=on_fatal,
            on_progress=on_progress,
            before_snapshot=before_snapshot,
        )
        core.handlers["snapshot_chunk"] = snapshots.handle_chunk
        core.handlers["snapshot_ack"] = snapshots.handle_ack
        core.handlers["state_digest"] = snapshots.handle_digest
        return snapshots

    def record(self, change: Callable[[], None]) -> None:
        """Runs `change`, an update of the folder's identity file. Raises JournalFailed."""
        try:
            change()
        except OSError as error:
            raise JournalFailed(f"data folder {self.data_dir}: {error}") from error

    def run(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Calls a function in the snapshot thread."""
        return asyncio.get_running_loop().run_in_executor(self.worker, function, *args)

    def join_worker(self) -> None:
        """Waits for the snapshot thread to end. Call it after `Snapshots.close`."""
        if self.worker is not None:
            self.worker.shutdown()

    def close(self) -> None:
        self.join_worker()
        self._opened.close()

    async def _restore(self) -> list[Snapshot]:
        """Loads the newest intact snapshot. Returns it first, followed by the older ones."""
        shorten_switch_interval()
        self.worker = ThreadPoolExecutor(1, thread_name_prefix=f"snapshot-{self.node_id}")
        hooks = self.hooks
        if hooks is None:
            return []
        damage: Exception | None = None
        kept: list[Snapshot] = await self.run(self.snapshots.load)
        for position, snapshot in enumerate(kept):
            logger.info(
                "%s: reading the snapshot at entry %d, %d bytes",
                self.node_id, snapshot.at, snapshot.size_bytes,
            )  # fmt: skip
            build = partial(_restore_with_progress, self.node_id, snapshot, hooks)
            try:
                use = await self.run(self.snapshots.decode, snapshot, build)
            except (SnapshotDamaged, OSError) as error:
                logger.error("%s; trying an older snapshot", error)
                damage = damage or error
            # The file is intact, but was written by a release whose format this one cannot read.
            except msgspec.DecodeError as error:
                raise StartRefused(f"snapshot {snapshot.path} cannot be read: {error}") from error
            else:
                use()
                return kept[position:]
        if damage is not None:
            raise damage
        return []


def _restore_with_progress(
    node_id: str, snapshot: Snapshot, hooks: SnapshotHooks, chunks: Iterator[bytes]
) -> Callable[[], None]:
    return hooks.restore(_with_progress(node_id, snapshot, chunks))


def _with_progress(node_id: str, snapshot: Snapshot, chunks: Iterator[bytes]) -> Iterator[bytes]:
    read = said = 0
    for chunk in chunks:
        yield chunk
        read += len(chunk)
        if read - said >= PROGRESS_BYTES:
            said = read
            percent = 100 * read // snapshot.size_bytes
            logger.info("%s: read %d %% of the snapshot", node_id, percent)
