"""Makes founding a one-time event for a cluster file that has `raft.found_before`.

If all founders lose their folders, nothing that they hear from each other tells them apart from a
new cluster. So a founder records the founding outside its folder. Where it cannot, or the record
is lost too, the deadline in the file ends its right to found.
"""

import contextlib
import dataclasses
from datetime import UTC, datetime
from pathlib import Path

from tocsin_node.config import Config
from tocsin_node.raft.errors import StartRefused
from tocsin_node.raft.storage.datadir import is_unused, write_durably


def check(config: Config, node_id: str, *, now_ms: int) -> None:
    """Raises StartRefused if this start could found the cluster again. Writes nothing."""
    deadline, folder = config.raft.found_before, config.node_data_dir(node_id)
    if deadline is None or not is_unused(folder):
        return
    if found := [path for path in _places(config, node_id) if _has_record(path, config)]:
        reason = f"cluster {config.cluster_id} was already founded (see {found[0]})"
    elif datetime.fromtimestamp(now_ms / 1000, UTC) >= datetime.fromisoformat(deadline):
        reason = f"raft.found_before ({deadline}) has passed"
    else:
        return
    raise StartRefused(
        f"data folder {folder} has no data, and {reason}",
        "check that its disk is mounted. If a"
        " majority of the nodes still has its data, start this node once with --rejoin; if not,"
        " run tocsin restore on every node. To create an empty cluster, start each founder once"
        " with --new-cluster",
    )


def record(config: Config, node_id: str) -> None:
    """Records that the cluster exists, wherever this node may write. Blocks on the disk."""
    if config.raft.found_before is None or node_id not in config.founder_ids:
        return
    for path in _places(config, node_id):
        if not _has_record(path, config):
            with contextlib.suppress(OSError):  # The configuration is often mounted read-only.
                write_durably(path, _record(config))


def waived(config: Config) -> Config:
    """The configuration for a start with --new-cluster."""
    return dataclasses.replace(config, raft=config.raft.model_copy(update={"found_before": None}))


def _places(config: Config, node_id: str) -> list[Path]:
    return [folder / f"{node_id}.founded" for folder in (config.path.parent, config.data_dir)]


def _record(config: Config) -> bytes:
    # The deadline tells this cluster from a later one with the same id in the same place.
    return f"{config.cluster_id} {config.raft.found_before}\n".encode()


def _has_record(path: Path, config: Config) -> bool:
    expected = _record(config)
    try:
        with path.open("rb") as file:
            return file.read(len(expected)) == expected
    except OSError:
        return False
