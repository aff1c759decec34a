"""Checks backup files, and makes one from a stopped node's data folder. Inputs are only read."""

import hashlib
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from tocsin._platform.files import sync_folder
from tocsin_node.core.snapshot import capture, restore_chunks
from tocsin_node.core.store.state import State
from tocsin_node.raft.entries import commands_of, reason_of
from tocsin_node.raft.errors import JournalDamaged, RaftError, SnapshotDamaged
from tocsin_node.raft.storage import datadir
from tocsin_node.raft.storage.disk import READ_ONLY
from tocsin_node.raft.storage.journal import Journal
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.snapshot import Snapshot, SnapshotStore
from tocsin_node.recovery import failed_entry
from tocsin_node.replica import apply_payloads


class BackupError(ValueError):
    """The file or folder cannot be used."""


ERRORS = (BackupError, RaftError, OSError)

OnLeftOut = Callable[[Iterable[failed_entry.LeftOut]], object]


@dataclass(frozen=True)
class Contents:
    """What a backup holds. `index`, `term` and `time_ms` are those of its last entry."""

    cluster_id: str
    index: int
    term: int
    time_ms: int
    schema: int
    job_count: int
    run_count: int
    size_bytes: int
    sha256: str
    is_sharded: bool = False


def check(file: Path) -> Contents:
    """Verifies every checksum and loads the state, as a node would. Raises one of ERRORS."""
    if file.exists() and not file.is_file():
        raise BackupError(f"{file} is not a regular file")
    store = SnapshotStore.of_file(file)
    found = store.inspect(file)
    state = load_state(store, found)
    with file.open("rb") as source:
        sha256 = hashlib.file_digest(source, "sha256").hexdigest()
    return Contents(
        cluster_id=store.cluster_id,
        index=found.at,
        term=found.term,
        time_ms=state.time_ms,
        schema=state.schema,
        job_count=len(state.jobs),
        run_count=len(state.runs),
        size_bytes=found.size_bytes,
        sha256=sha256,
        is_sharded=state.sharding.is_sharded,
    )


def extract(folder: Path, file: Path, before: int = 0, on_left_out: OnLeftOut = list) -> list[str]:
    """Writes the folder's newest valid snapshot and its whole log to `file`, atomically.

    A node does not store its commit index, so the last entries may never have been committed.
    They are included, because they may equally have been acknowledged.

    Args:
        before: if not 0, the index of the first entry to leave out.
        on_left_out: called with the commands of that entry, and of each later one.

    Returns:
        Warnings for the operator.

    Raises:
        One of ERRORS.
    """
    check_target(folder, file)
    with (
        datadir.reading(folder) as identity,
        tempfile.TemporaryDirectory(dir=file.parent, prefix=".extract-") as temporary,
    ):
        warnings = [
            f"this node was {word}, so its data may be far behind"
            for word in ("rejoining", "removed")
            if identity.get(word)
        ]
        store = SnapshotStore(Path(temporary), cluster_id=identity["cluster_id"], disk=READ_ONLY)
        state, last = _newest_snapshot(store, folder / datadir.SNAPSHOTS_NAME, warnings, before)
        failing = None
        for entry, index, term in _entries(folder / datadir.JOURNAL_NAME, Path(temporary), last):
            try:
                if index == before:
                    failing = entry
                if 0 < before <= index:
                    on_left_out(failed_entry.left_out(state, index, entry))
                    continue
                if (batch := commands_of(entry)) is not None:
                    apply_payloads(state, index, *batch)
            except Exception as error:
                raise BackupError(f"entry {index} cannot be applied: {reason_of(error)}") from error
            last = Base(index, term)
        if before and failing is None:
            # A node that is behind would also lack acknowledged writes.
            raise BackupError(f"{folder} has no entry {before}; use a node that logged the failure")
        if last is None or not state.index:
            raise BackupError(f"{folder} has never stored any state")
        store.write(last, capture(state).chunks()).path.replace(file)
        sync_folder(file.parent)
        if failing is not None:
            warnings += failed_entry.failures(state, before, failing)
            del state  # before it is loaded again
            warnings += failed_entry.restore_failures(load_state(store, store.inspect(file)))
    return warnings


def check_target(folder: Path, file: Path) -> None:
    if file.parent.resolve().is_relative_to(folder.resolve()):
        raise BackupError(f"write the backup outside {folder}")
    if not file.parent.is_dir():
        raise BackupError(f"there is no directory {file.parent}")


def load_state(store: SnapshotStore, snapshot: Snapshot) -> State:
    try:
        return store.decode(snapshot, restore_chunks)
    except msgspec.DecodeError as error:
        raise BackupError(f"{snapshot.path} cannot be loaded: {error}") from error


def _newest_snapshot(
    store: SnapshotStore, folder: Path, warnings: list[str], before: int = 0
) -> tuple[State, Base | None]:
    for path in sorted(folder.glob("*.snap"), reverse=True):
        try:
            found = store.inspect(path)
            if not before or found.at < before:
                return load_state(store, found), found.base
        except (SnapshotDamaged, OSError) as error:
            warnings.append(f"{error}; using the log before it")
    return State(), None


def _entries(folder: Path, scratch: Path, after: Base | None) -> Iterator[tuple[bytes, int, int]]:
    if not any(folder.glob("*.seg")):
        raise BackupError(f"{folder} has no segments")
    # Opening a journal repairs its tail, so a copy is opened.
    copy = scratch / folder.name
    copy.mkdir()
    for path in folder.iterdir():
        if path.suffix != ".tmp":
            shutil.copyfile(path, copy / path.name)
    try:
        journal = Journal.open(copy, segment_bytes=4096, snapshot=after)
    except JournalDamaged as error:
        raise BackupError(
            f"{str(error).replace(str(copy), str(folder))}; use another node's directory, or "
            f"restore the newest valid file in {folder.with_name(datadir.SNAPSHOTS_NAME)}"
        ) from error
    journal.close()
    first = after.at if after else journal.first_index
    for position in range(first + 1 - journal.first_index, len(journal)):
        yield journal[position]
