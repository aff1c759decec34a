"""A node's data folder: its lock, its identity, and the identities of its peers' folders.

Each folder has a random ID and a start counter, and each start has a random ID too. Peers remember
all three. They can therefore detect a copied folder, and a node that returns with an empty or older
folder and may have forgotten entries and votes.
"""

import contextlib
import json
import logging
import os
import secrets
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tocsin._durable import make_folder
from tocsin._platform.files import lock, sync, sync_folder
from tocsin_node.raft.errors import (
    DataDirInUse,
    FolderRefused,
    NodeRemoved,
    WrongDataDir,
    recovery_advice,
)
from tocsin_node.raft.storage.recovery import is_untouched
from tocsin_node.runtime.paths import exists, files_in

LOCK_NAME = "LOCK"
IDENTITY_NAME = "identity.json"
JOURNAL_NAME = "journal"
SNAPSHOTS_NAME = "snapshots"
PEERS_NAME = "peers.json"
# The versions of the identity file. Format 2 has the same fields as format 1, and exists only so
# that release 0.1.0 refuses to open the folder.
IDENTITY_FORMATS = (1, 2)

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Incarnation:
    """Identifies one start of a node on one data folder. It is not the cluster's incarnation.

    Attributes:
        folder: the data folder's random ID.
        starts: how many times a node has started on the folder, including this time.
        start: a random ID of this start, which tells two copies of a folder apart.
    """

    folder: str
    starts: int
    start: str


class DataDir:
    """A locked data folder, permanently bound to one node id, cluster id and set of founders.

    The lock is a kernel lock on an open file, so it is released when the process exits or dies.
    """

    def __init__(
        self, path: Path, lock_fd: int, incarnation: Incarnation, identity: dict[str, Any]
    ) -> None:
        self.path = path
        self.incarnation = incarnation
        self._identity = identity
        self._lock_fd = lock_fd
        self._peers = _read_peers(path / PEERS_NAME, identity["node_id"])

    @property
    def cluster_incarnation(self) -> str:
        """The cluster's incarnation ID, which each restore changes; empty if never restored."""
        return str(self._identity.get("cluster_incarnation", ""))

    @property
    def backup(self) -> str:
        """The fingerprint of the backup that the cluster was restored from; empty if unknown."""
        return str(self._identity.get("backup", ""))

    @property
    def is_new(self) -> bool:
        """Whether this is a founder's folder that not all other founders have accepted yet."""
        return bool(self._identity.get("new", False))

    @property
    def first_index(self) -> int:
        """The log's first index when the folder was created; 0 if it was created to rejoin."""
        return int(self._identity.get("first_index", 0))

    @property
    def rejoining(self) -> bool:
        """Whether this folder replaces a lost one, and the node has no vote yet."""
        return bool(self._identity.get("rejoining", False))

    @property
    def downgrade_forbidden(self) -> bool:
        return bool(self._identity["format"] > 1)

    @property
    def journal_path(self) -> Path:
        return self.path / JOURNAL_NAME

    @property
    def snapshots_path(self) -> Path:
        return self.path / SNAPSHOTS_NAME

    @classmethod
    def claim(
        cls,
        path: Path,
        *,
        cluster_id: str,
        node_id: str,
        members: Sequence[str] = (),
        cluster_incarnation: str = "",
        backup: str = "",
        rejoin: bool = False,
        first_index: int = 0,
        shard_id: int = 0,
    ) -> DataDir:
        """Locks the folder, creating it on the first start.

        Args:
            members: ids of the cluster's founders. If none are given, as in a restore, the first
                start that gives them records them.
            cluster_incarnation, backup: recorded in a new folder that is restored from a backup.
            rejoin: whether this folder replaces a lost one. The folder must be empty or already
                rejoining, or its node must never have voted or acknowledged an entry.
            first_index: the first log index of a new folder.
            shard_id: the shard that the folder belongs to.

        Raises:
            DataDirInUse: another node process has locked the folder.
            WrongDataDir: the folder is unusable, or belongs to another node, cluster or set of
                founders.
        """
        try:
            make_folder(path)
            lock_fd = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise WrongDataDir(f"data folder {path} cannot be used: {error.strerror}") from error
        try:
            try:
                lock(lock_fd, wait=False)
            except BlockingIOError:
                raise DataDirInUse(
                    f"data folder {path} is in use by another node process;"
                    " stop that one or give this node a folder of its own"
                ) from None
            _check_shard(path, shard_id)
            if rejoin:
                _clear_if_unused(path, cluster_id=cluster_id, node_id=node_id)
            made: dict[str, Any] = {
                "cluster_incarnation": cluster_incarnation,
                "rejoining": rejoin,
                "first_index": 0 if rejoin else first_index,
                "backup": backup,
                "new": len(members) > 1 and not rejoin,
            } | ({"shard": shard_id} if shard_id else {})
            incarnation, identity = _identify(
                path, cluster_id=cluster_id, node_id=node_id, members=sorted(members), made=made
            )
            if rejoin and not identity["rejoining"]:
                raise WrongDataDir(
                    f"data folder {path} is not empty: start the node without --rejoin; or, if its"
                    " data is damaged or outdated, move the folder away first and then use --rejoin"
                )
            return cls(path, lock_fd, incarnation, identity)
        except OSError as error:
            os.close(lock_fd)
            raise WrongDataDir(f"data folder {path} cannot be used: {error.strerror}") from error
        except BaseException:
            os.close(lock_fd)
            raise

    def peer(self, node_id: str) -> Incarnation | None:
        """Returns the folder ID and start count that a peer last connected with, if any."""
        return self._peers.get(node_id)

    def remember_peer(self, node_id: str, met: Incarnation) -> None:
        """Durably records the folder ID and start count that a peer has connected with.

        Raises:
            OSError: the record could not be written.
        """
        self._peers[node_id] = met
        kept = {
            id_: [peer.folder, peer.starts, peer.start] for id_, peer in sorted(self._peers.items())
        }
        _write_json(self.path / PEERS_NAME, kept)

    def adopt_cluster(self, incarnation: str, backup: str) -> None:
        """Records the cluster's incarnation in a joining node's folder. Raises OSError."""
        self._keep(cluster_incarnation=incarnation, backup=backup)

    def confirm(self) -> None:
        """Records that every other founder has accepted this folder. Raises OSError."""
        # Change the flag in memory first, so that it takes effect even if the write fails.
        self._identity["new"] = False
        self._keep()

    def mark_refused(self, reason: str) -> None:
        """Marks the folder so that no node starts on it until `forget_refusal`. Raises OSError."""
        self._keep(refused=reason)

    def end_rejoin(self) -> None:
        """Records that the node has regained its vote. Raises OSError."""
        self._keep(rejoining=False)

    def forbid_downgrade(self) -> None:
        """Makes release 0.1.0 refuse this folder. Raises OSError."""
        if not self.downgrade_forbidden:
            self._keep(format=2)

    def mark_removed(self) -> None:
        """Marks the folder so that no node ever starts on it again. Raises OSError."""
        self._keep(format=2, removed=True)

    def expect_journal(self) -> None:
        """Records that a journal exists, so that later starts notice its loss. Raises OSError."""
        if not self._identity.get("journal", False):
            self._keep(journal=True)

    def _keep(self, **changes: Any) -> None:
        identity = self._identity | changes
        _write_json(self.path / IDENTITY_NAME, identity)
        self._identity = identity

    def release(self) -> None:
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1


@contextlib.contextmanager
def reading(path: Path) -> Iterator[dict[str, Any]]:
    """Locks a stopped node's folder without changing it, and yields its identity.

    Raises:
        DataDirInUse, WrongDataDir, OSError.
    """
    file = path / IDENTITY_NAME
    with contextlib.ExitStack() as stack:
        try:
            # A copied folder may lack the lock file, which is empty.
            with contextlib.suppress(FileNotFoundError):
                mode = "r+b" if os.access(path / LOCK_NAME, os.W_OK) else "rb"  # NFS needs "r+b".
                lock(stack.enter_context((path / LOCK_NAME).open(mode)).fileno(), wait=False)
            found = _read_json(file)
        except BlockingIOError:
            raise DataDirInUse(f"data folder {path} is in use; stop its node first") from None
        except FileNotFoundError:
            raise WrongDataDir(
                f"{path} has no {IDENTITY_NAME}; name one node's directory, such as data/n1"
            ) from None
        except ValueError as error:
            raise WrongDataDir(f"{file} cannot be read: {error}") from error
        known = isinstance(found, dict) and found.get("format") in IDENTITY_FORMATS
        if not known or not isinstance(found.get("cluster_id"), str):
            raise WrongDataDir(f"{file} has an unknown format; use the release that wrote it")
        yield found


def is_new(path: Path) -> bool:
    """Whether a stopped node's folder is empty, or not yet accepted by all other founders."""
    if not has_identity(path):
        return True
    return bool(_peek(path).get("new", False))


def is_unused(path: Path) -> bool:
    """Whether a stopped node's folder is new (see `is_new`) and holds no term, vote or entry."""
    return is_new(path) and is_untouched(path / JOURNAL_NAME)


def has_identity(path: Path) -> bool:
    """Whether the folder has an identity file. An empty mount point has none."""
    return os.access(path / IDENTITY_NAME, os.F_OK)


def is_rejoining(path: Path) -> bool:
    """Whether a stopped node's folder replaces a lost one, and has no vote yet."""
    return bool(_peek(path).get("rejoining", False))


def forget_refusal(path: Path) -> None:
    """Lets a node start again on a folder that a peer has refused. Raises StartRefused."""
    if not _peek(path).get("refused"):
        return
    try:
        with reading(path) as identity:
            _write_json(path / IDENTITY_NAME, identity | {"refused": ""})
    except OSError as error:
        raise WrongDataDir(f"data folder {path} cannot be written: {error.strerror}") from error


def _peek(path: Path) -> dict[str, Any]:
    """Returns the contents of a folder's identity file, or {} if the file cannot be read.

    It raises nothing, because `DataDir.claim` reports an unreadable file later.
    """
    try:
        found = _read_json(path / IDENTITY_NAME)
    except OSError, ValueError:
        return {}
    return found if isinstance(found, dict) else {}


def _check_shard(path: Path, shard_id: int) -> None:
    if (found := _peek(path)) and (owner := found.get("shard", 0)) != shard_id:
        raise WrongDataDir(
            f"data folder {path} belongs to shard {owner}, not to shard {shard_id};"
            " check that each disk is mounted in its own place"
        )


def _clear_if_unused(path: Path, *, cluster_id: str, node_id: str) -> None:
    """Empties a folder whose node has never voted or stored an entry.

    A node that lost its folder and starts without `rejoin` creates files there before its peers
    refuse it. Those files must not prevent a later start with `rejoin`, which needs an empty
    folder. After a crash at any step, calling this function again completes the work.
    """
    file = path / IDENTITY_NAME
    found = _peek(path)
    if found.get("rejoining", False):
        return
    if (found.get("cluster_id"), found.get("node_id")) != (cluster_id, node_id):
        return
    journal, snapshots = path / JOURNAL_NAME, path / SNAPSHOTS_NAME
    try:
        lost = found.get("journal", False) and not files_in(journal, ".seg")
        if lost or not is_untouched(journal) or files_in(snapshots):
            return
        _write_json(file, found | {"journal": False})
        if exists(journal):
            for segment in journal.iterdir():
                segment.unlink()
            sync_folder(journal)
            journal.rmdir()
        (path / PEERS_NAME).unlink(missing_ok=True)
        sync_folder(path)
        file.unlink()
        sync_folder(path)
    except OSError as error:
        raise WrongDataDir(f"data folder {path} cannot be emptied: {error.strerror}") from error
    logger.warning(
        "data folder %s has no votes or entries; it counts as empty",
        path,
    )


def _identify(
    path: Path, *, cluster_id: str, node_id: str, members: list[str], made: dict[str, Any]
) -> tuple[Incarnation, dict[str, Any]]:
    """Checks the identity file, or creates it with the fields in `made`, and counts this start.

    Returns the `Incarnation` of this start and the file's new contents.
    """
    wanted: dict[str, Any] = {"cluster_id": cluster_id, "node_id": node_id}
    file = path / IDENTITY_NAME
    try:
        found = _read_json(file)
    except FileNotFoundError:
        if exists(path / JOURNAL_NAME):
            raise WrongDataDir(
                f"data folder {path} has a journal but no {IDENTITY_NAME};"
                f" {recovery_advice(node_id)}"
            ) from None
        found = {"format": 1} | wanted | made
    except (OSError, ValueError) as error:
        raise _unreadable(file, error, node_id) from error
    readable = isinstance(found, dict) and found.get("format") in IDENTITY_FORMATS
    if not readable or {key: found.get(key) for key in wanted} != wanted:
        owner = "another format"
        if readable:
            owner = f"node {found.get('node_id')} of cluster {found.get('cluster_id')}"
        raise WrongDataDir(
            f"data folder {path} belongs to {owner}, not to node {node_id} of cluster"
            f" {cluster_id}; check the node's data folder in the configuration"
        )
    if found.get("removed", False):
        raise NodeRemoved(node_id)
    if reason := found.get("refused"):
        raise FolderRefused(
            node_id,
            f"at an earlier start, {reason}; before --rejoin, move the data folder away: {path}",
        )
    known = found.get("members") or members
    if members and members != known:
        # The list of founders must not change. A majority of the new list might share no node with
        # a majority of the old one, and could elect a leader that lacks committed entries.
        raise WrongDataDir(
            f"data folder {path} belongs to a cluster of the nodes {', '.join(known)}, but the"
            f" configuration has {', '.join(members)}: restore the previous list; to change it,"
            " use tocsin cluster member, or create new data folders with: tocsin restore"
        )
    if found.get("journal", False) and not files_in(path / JOURNAL_NAME, ".seg"):
        raise WrongDataDir(
            f"data folder {path} has lost its journal: {path / JOURNAL_NAME} has no segments;"
            f" {recovery_advice(node_id)}"
        )
    incarnation = _next_start(file, found)
    kept: dict[str, Any] = {"rejoining": False} | found | {"members": known}
    kept |= {"folder": incarnation.folder, "starts": incarnation.starts}
    try:
        _write_json(file, kept)
    except OSError as error:
        raise WrongDataDir(f"{file} cannot be written: {error.strerror}") from error
    return incarnation, kept


def _write_json(file: Path, value: dict[str, Any]) -> None:
    line = json.dumps(value, sort_keys=True).encode()
    write_durably(file, b"%b\n%b\n" % (line, _checksum(line)))


def _read_json(file: Path) -> Any:
    """Parses a file, verifying its checksum if it has one. Raises OSError or ValueError."""
    data = file.read_bytes()
    line, _, found = data.rstrip(b"\n").rpartition(b"\n")
    expected = _checksum(line)
    if found.isspace() and len(found) == len(expected) and found != expected:
        raise ValueError("it does not match its checksum")
    return json.loads(data)


def _checksum(line: bytes) -> bytes:
    """Returns the line's CRC-32 as 32 whitespace characters: a space for 0 and a tab for 1.

    The checksum is not a JSON key, because older releases copy unknown keys when they rewrite a
    file, which would leave a wrong checksum after a downgrade. Trailing whitespace is safe, because
    those releases ignore it when they read the file and drop it when they rewrite it.
    """
    return f"{zlib.crc32(line):032b}".replace("0", " ").replace("1", "\t").encode()


def _unreadable(file: Path, error: Exception, node_id: str) -> WrongDataDir:
    advice = "" if isinstance(error, OSError) else f"; {recovery_advice(node_id)}"
    return WrongDataDir(f"{file} cannot be read: {error}{advice}")


def _next_start(file: Path, found: dict[str, Any]) -> Incarnation:
    # A folder that has no ID yet gets one now.
    folder, starts = found.get("folder", secrets.token_hex(16)), found.get("starts", 0)
    if not isinstance(folder, str) or not isinstance(starts, int):
        raise WrongDataDir(f"{file} cannot be read: 'folder' or 'starts' has the wrong type")
    return Incarnation(folder, starts + 1, secrets.token_hex(16))


def _read_peers(file: Path, node_id: str) -> dict[str, Incarnation]:
    try:
        found = _read_json(file)
        return {
            str(id_): Incarnation(str(folder), int(starts), str(start))
            for id_, (folder, starts, start) in found.items()
        }
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise _unreadable(file, error, node_id) from error


def write_durably(file: Path, content: bytes) -> None:
    """Replaces a small file atomically and durably."""
    temporary = file.with_name(file.name + ".tmp")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        os.write(fd, content)
        sync(fd)
    finally:
        os.close(fd)
    temporary.replace(file)
    sync_folder(file.parent)
