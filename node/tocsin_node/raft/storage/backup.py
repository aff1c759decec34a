"""Checks backups and creates data folders from them.

A backup is a snapshot file. A restored log starts far above the backup's last index, because log
indexes are fencing tokens and the old cluster kept issuing them after the backup. The first index
is the largest of the backup's index, a minimum given by the operator, and the Unix time in seconds
times 2^20. Every node must start at the same index, so it is computed once and passed to each.
"""

import hashlib
import secrets
import shutil
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

from tocsin._platform.files import sync_folder
from tocsin_node.raft.errors import RaftError, WrongDataDir
from tocsin_node.raft.storage.datadir import DataDir, reading
from tocsin_node.raft.storage.disk import DISK, READ_ONLY, Disk
from tocsin_node.raft.storage.journal import Journal
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.snapshot import Snapshot, SnapshotStore

# An upper bound on the rate at which a cluster appends log entries. The Unix time in seconds times
# this number therefore exceeds every log index that was used before a restore.
ENTRIES_PER_SECOND = 2**20
# A suffix on the incarnation ID of a cluster that is restored with dispatch paused. Because it is
# part of the ID, every node gets it, and nodes that disagree about it refuse each other.
PAUSED_SUFFIX = "-paused"
SAFE_SUFFIX = "-safe" + PAUSED_SUFFIX  # the same for safe mode, which also pauses dispatch
SAFE_MODE_QUEUE = "tocsin-safe-mode"  # Safe mode lasts while this is paused. Clients know the name.


def inspect(backup: Path, *, cluster_id: str) -> Snapshot:
    """Verifies every checksum in a backup, and returns its description.

    Raises:
        SnapshotDamaged: the backup is corrupt.
        WrongDataDir: the backup belongs to another cluster.
        OSError: the file could not be read.
    """
    files = SnapshotStore(backup.parent, cluster_id=cluster_id, disk=READ_ONLY)
    found = files.inspect(backup)
    for _ in files.read(found):
        pass
    return found


def restored_index(backup: Snapshot, *, floor: int, unix_s: int) -> int:
    """Returns a restored cluster's first log index, above any that the old cluster can have used.

    Log indexes are fencing tokens, so they must not repeat. `floor` is the operator's minimum.
    """
    return max(backup.at, floor, unix_s * ENTRIES_PER_SECOND)


def fingerprint(backup: Snapshot) -> str:
    """Returns a short hash of the parts of a backup that a restore uses: its state and its term."""
    return _hash(b"%b %d" % (backup.digest, backup.term), size_bytes=6)


def new_incarnation(backup: Snapshot) -> str:
    """Creates the ID of a restored cluster, which all its nodes must share.

    It has 32 hex digits: 12 random ones, the backup's fingerprint, and a checksum of both. The
    checksum distinguishes such an ID from one that an operator or an older release chose, which
    contains no fingerprint.
    """
    return _with_checksum(secrets.token_hex(6) + fingerprint(backup))


def starts_paused(incarnation: str) -> bool:
    return incarnation.endswith(PAUSED_SUFFIX)


def suffix_of(incarnation: str) -> str:
    """The end of an incarnation ID that says how the cluster starts; empty for a normal start."""
    return next(filter(incarnation.endswith, (SAFE_SUFFIX, PAUSED_SUFFIX)), "")


def unstarted_restore(backup: Snapshot, data_dir: Path, node_id: str) -> tuple[int, str] | None:
    """Returns the first index and incarnation of a folder restored from this backup.

    Returns None unless the folder was restored for this node and no node has started on it since.
    """
    try:
        with reading(data_dir) as identity:
            found = identity.get("node_id"), identity.get("backup"), identity.get("starts")
    except RaftError, OSError:
        return None
    if found != (node_id, fingerprint(backup), 1) or not identity.get("first_index"):
        return None
    return identity["first_index"], identity["cluster_incarnation"]


def check_incarnation(backup: Snapshot, incarnation: str) -> None:
    """Raises ValueError if the incarnation ID contains the fingerprint of a different backup."""
    expected = incarnation[12:24]
    name = incarnation.removesuffix(suffix_of(incarnation))
    if name == _with_checksum(name[:24]) and expected != fingerprint(backup):
        raise ValueError(
            f"{backup.path} is not the backup that incarnation {incarnation} was created from;"
            " copy that file from the host that was restored first"
        )


def _with_checksum(text: str) -> str:
    return text + _hash(text.encode(errors="replace"), size_bytes=4)


def _hash(data: bytes, *, size_bytes: int) -> str:
    return hashlib.blake2b(data, digest_size=size_bytes).hexdigest()


def restore(
    backup: Path,
    data_dir: Path,
    *,
    cluster_id: str,
    node_id: str,
    at: int,
    incarnation: str,
    forbid_downgrade: bool = False,
    disk: Disk = DISK,
) -> Snapshot:
    """Makes the data folder of one node from a backup. Blocks for as long as copying takes.

    The folder is built under a temporary name, and renamed once all of it is durable.

    Args:
        data_dir: the folder to create. It must be empty or not exist.
        at: the first log index, from `restored_index`. It must be the same on every node.
        incarnation: the ID from `new_incarnation`. It must be the same on every node.
        forbid_downgrade: whether to make release 0.1.0 refuse the folder, because the backup's
            state is too new for it.

    Returns:
        The snapshot that the node will start from.

    Raises:
        WrongDataDir: the folder holds data, or the backup is of another cluster.
        SnapshotDamaged: the backup is corrupt.
        DataDirInUse: another process has locked the folder.
        OSError: a file could not be read or written.
    """
    found = inspect(backup, cluster_id=cluster_id)
    if at < found.at:
        raise ValueError(f"the log cannot start at {at}: the backup ends at entry {found.at}")
    source = SnapshotStore(backup.parent, cluster_id=cluster_id, disk=READ_ONLY)
    return make_folder(
        data_dir,
        Base(at, found.term),
        source.read(found),
        cluster_id=cluster_id,
        node_id=node_id,
        incarnation=incarnation,
        backup=fingerprint(found),
        forbid_downgrade=forbid_downgrade,
        disk=disk,
    )


def make_folder(
    data_dir: Path,
    base: Base,
    chunks: Iterable[bytes],
    *,
    cluster_id: str,
    node_id: str,
    incarnation: str,
    backup: str,
    forbid_downgrade: bool,
    shard_id: int = 0,
    complete: Callable[[Path], None] = lambda folder: None,
    disk: Disk = DISK,
) -> Snapshot:
    """Makes a data folder as `restore` does, but from the chunks of an encoded state.

    Args:
        backup: the fingerprint of the backup that the chunks come from.
        complete: called with the temporary folder, to add files before it gets its final name.
    """
    if data_dir.exists() and any(data_dir.iterdir()):
        raise WrongDataDir(f"data folder {data_dir} is not empty; restore into an empty one")
    making = data_dir.with_name(data_dir.name + ".restoring")
    if making.exists():
        shutil.rmtree(making)  # An interrupted restore left this folder behind.
    folder = DataDir.claim(
        making,
        cluster_id=cluster_id,
        node_id=node_id,
        cluster_incarnation=incarnation,
        backup=backup,
        first_index=base.at,
        shard_id=shard_id,
    )
    try:
        target = SnapshotStore(folder.snapshots_path, cluster_id=cluster_id, disk=disk)
        target.load()
        made = target.write(base, chunks)
        # Create a journal that starts at the snapshot, so that the node notices if the snapshot is
        # lost. The segment is small; the node extends it to the configured size.
        Journal.open(folder.journal_path, segment_bytes=4096, disk=disk, snapshot=made.base).close()
        if forbid_downgrade:
            folder.forbid_downgrade()
        complete(making)
        making.rename(data_dir)
        sync_folder(data_dir.parent)
        return replace(made, path=data_dir / made.path.relative_to(making))
    except BaseException:
        shutil.rmtree(making, ignore_errors=True)
        raise
    finally:
        folder.release()
