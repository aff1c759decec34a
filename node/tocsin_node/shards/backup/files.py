"""Checks, extracts and merges the backup files of a sharded cluster. Inputs are only read."""

import hashlib
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tocsin_node.core.sharding import HOME
from tocsin_node.raft.errors import DataDirInUse
from tocsin_node.recovery import backups
from tocsin_node.recovery.backups import BackupError, Contents
from tocsin_node.shards.backup import bundle
from tocsin_node.shards.backup.bundle import Part
from tocsin_node.shards.backup.survey import BackupInventory, PartSummary, load_part, shard_of
from tocsin_node.shards.process.folders import shard_folders


@dataclass(frozen=True)
class Checked:
    """A backup of any cluster. The other fields are empty unless it has shards.

    Attributes:
        contents: the totals, with the term and entry of the first part and the oldest time.
        missing: shards that it needs and lacks.
        lost: namespaces without a complete copy.
    """

    contents: Contents
    parts: Sequence[PartSummary] = ()
    missing: Sequence[int] = ()
    lost: Sequence[str] = ()


def check(file: Path) -> Checked:
    """Verifies every checksum and loads each state. Raises one of `backups.ERRORS`."""
    if not bundle.is_bundle(file) and not (plain := backups.check(file)).is_sharded:
        return Checked(plain)
    survey = BackupInventory.of(bundle.parts(file))
    parts = [each for _, each in sorted(survey.parts.items())]
    with file.open("rb") as source:
        sha256 = hashlib.file_digest(source, "sha256").hexdigest()
    first = parts[0].part
    contents = Contents(
        cluster_id=first.store.cluster_id,
        index=first.snapshot.at,
        term=first.snapshot.term,
        time_ms=min(each.time_ms for each in parts),
        schema=max(each.schema for each in parts),
        job_count=sum(each.job_count for each in parts),
        run_count=sum(each.run_count for each in parts),
        size_bytes=file.stat().st_size,
        sha256=sha256,
        is_sharded=True,
    )
    missing = survey.missing()
    return Checked(contents, parts, missing, () if missing else survey.settle().lost)


def extract(
    folder: Path, file: Path, before: Mapping[int, int], on_left_out: backups.OnLeftOut
) -> list[str]:
    """As `backups.extract`, and includes the shards' folders next to a node's home folder.

    A shard whose folder cannot be read is left out with a warning. `before` is by shard.
    """
    home = folder.absolute() if folder.name not in ("", "..") else folder.resolve()
    others = shard_folders(home.parent, home.name)
    if unknown := before.keys() - {HOME, *others}:
        raise BackupError(
            f"no directory of shard {min(unknown)} belongs to {folder}; give the node's own "
            "directory, without .shard-N"
        )
    if not others:
        return backups.extract(folder, file, before.get(HOME, 0), on_left_out)
    for each in (folder, *others.values()):
        backups.check_target(each, file)
    with tempfile.TemporaryDirectory(dir=file.parent, prefix=".extract-") as temporary:
        warnings: list[str] = []
        found: dict[int, Part] = {}
        for shard, each in {HOME: folder, **others}.items():
            path = Path(temporary) / str(shard)
            try:
                texts = backups.extract(each, path, before.get(shard, 0), on_left_out)
                warnings += [f"shard {shard}: {text}" for text in texts]
                (part,) = bundle.parts(path)
                if found and part.store.cluster_id != found[HOME].store.cluster_id:
                    raise BackupError(f"{each} belongs to cluster {part.store.cluster_id}")
                # A new shard's log names it only once it has had a leader.
                if (named := load_part(part).sharding.shard_id) != shard:
                    raise BackupError(f"{each} holds the state of shard {named}")
                found[shard] = part
            except backups.ERRORS as error:
                if shard in (HOME, *before) or isinstance(error, DataDirInUse):
                    raise
                warnings.append(f"shard {shard} is left out: {error}")
        bundle.write(file, found)
    return warnings


def merge(sources: Sequence[Path], file: Path) -> dict[int, Path]:
    """Writes the newest part of each shard to `file`: the highest term, then the highest entry.

    Returns:
        The source of each shard's part.

    Raises:
        One of `backups.ERRORS`.
    """
    if not file.parent.is_dir():
        raise BackupError(f"there is no directory {file.parent}")
    newest: dict[int, Part] = {}
    incarnations: dict[int, str] = {}
    cluster_id = ""
    is_sharded = False
    for source in sources:
        for part in bundle.parts(source):
            cluster_id = cluster_id or part.store.cluster_id
            if part.store.cluster_id != cluster_id:
                raise BackupError(
                    f"{source} belongs to cluster {part.store.cluster_id}, not to {cluster_id}"
                )
            shard, incarnation, has_shards = _identify(part)
            is_sharded |= has_shards
            known = newest.setdefault(shard, part)
            if incarnations.setdefault(shard, incarnation) != incarnation:
                raise BackupError(
                    f"{source} and {known.snapshot.path} hold different histories of shard {shard}:"
                    " the cluster was restored or created again between them"
                )
            newest[shard] = max(known, part, key=lambda one: (one.snapshot.term, one.snapshot.at))
    if not is_sharded:
        raise BackupError(
            "these backups have no shards: use the one with the highest term, then entry"
        )
    bundle.write(file, newest)
    return {shard: part.snapshot.path for shard, part in sorted(newest.items())}


def _identify(part: Part) -> tuple[int, str, bool]:
    state = load_part(part)
    return shard_of(part, state), state.incarnation, state.sharding.is_sharded
