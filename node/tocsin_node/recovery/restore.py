"""Makes the data folders of a cluster's nodes from a backup, while no node runs.

All nodes must use the same first index and incarnation, so these are chosen once and passed to the
restores on the other machines. A folder that is not empty is refused. raft/storage/backup.py
creates each folder.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

from tocsin._durable import make_folder
from tocsin_node.clock import HostClock
from tocsin_node.config import Config
from tocsin_node.core.compat import FIRST_RELEASED_SCHEMA
from tocsin_node.core.model import Scope, ScopeKind
from tocsin_node.core.rules.resources.limits import GATES_MAX
from tocsin_node.core.snapshot import held_runs
from tocsin_node.raft.storage import backup
from tocsin_node.raft.storage.snapshot import Snapshot, SnapshotStore
from tocsin_node.recovery import backups

IN_FLIGHT_SHOWN = 1_000
# A repeated restore keeps folders this old. Older ones may start below tokens issued since.
REPEAT_WITHIN_S = 3_600


class HasShards(ValueError):
    """The backup must be restored by `shards/backup/restore.py`."""


@dataclass(frozen=True)
class Plan:
    """Where a restored cluster starts, the same on all of its nodes.

    Attributes:
        backup_index: log index of the last entry in the backup.
        at: the first log index of the restored cluster.
        incarnation: the ID of the restored cluster.
        in_flight: up to `IN_FLIGHT_SHOWN` runs that were leased in the backup. They may have
            continued or finished since.
        existing: names of the folders that an earlier run of this restore has made.
        unstarted: names of those that any restore of this backup has made, and that never started.
    """

    backup: Path
    backup_index: int
    at: int
    incarnation: str
    existing: Collection[str]
    unstarted: Collection[str]
    in_flight: Sequence[str] = ()
    schema: int = 0


def plan(
    config: Config,
    file: Path,
    *,
    node_ids: Sequence[str] = (),
    floor: int = 0,
    at: int | None = None,
    incarnation: str = "",
    paused: bool = False,
    safe_mode: bool = False,
) -> Plan:
    """Verifies the whole backup, and chooses the first index and incarnation if they are not given.

    Args:
        node_ids: the nodes to restore. If one was just restored in the same way, its values stay.
        paused: the cluster starts with dispatch paused.
        safe_mode: its leaders also do no work of their own.
        floor: the log starts above this index at least.
        at, incarnation: the values that the restore of the first node chose.

    Raises:
        ValueError: `at` lies below what the backup or the floor allows, `incarnation` was made for
            another backup, or a node is `added`.
        RaftError: the backup is damaged, or of another cluster.
        OSError: it cannot be read.
    """
    check_founders(config)
    store = SnapshotStore.of_file(file)
    found = backup.inspect(file, cluster_id=config.cluster_id)
    state = backups.load_state(store, found)
    if state.sharding.is_sharded:
        raise HasShards(f"{file} is one shard of a cluster")
    folders = {config.node_data_dir(node_id): node_id for node_id in node_ids}
    start = plan_start(
        found,
        folders,
        floor=floor,
        at=at,
        incarnation=incarnation,
        paused=paused,
        safe_mode=safe_mode,
    )
    if paused or safe_mode:
        check_pausable(state.gates, state.used_queues(), start.incarnation)
    held = (run.name for run in held_runs(store.read(found)))
    return replace(start, in_flight=tuple(islice(held, IN_FLIGHT_SHOWN)), schema=state.schema)


def check_founders(config: Config) -> None:
    if config.founder_ids != config.node_ids:
        raise ValueError(
            f"a restore founds the cluster again: in {config.path}, list exactly the nodes that it"
            " should have, without `added`"
        )


def plan_start(
    found: Snapshot,
    folders: Mapping[Path, str],
    *,
    floor: int,
    at: int | None,
    incarnation: str,
    paused: bool,
    safe_mode: bool = False,
) -> Plan:
    """The part of `plan` that needs no state. `folders` maps each folder to its node."""
    backup.check_incarnation(found, incarnation)
    suffix = backup.SAFE_SUFFIX if safe_mode else backup.PAUSED_SUFFIX if paused else ""
    earlier = {
        folder.name: made
        for folder, node_id in folders.items()
        if (made := backup.unstarted_restore(found, folder, node_id))
    }
    if at is None:
        now_s = HostClock().wall_ms() // 1_000
        lowest = backup.restored_index(found, floor=floor, unix_s=now_s - REPEAT_WITHIN_S)
        fresh = backup.restored_index(found, floor=floor, unix_s=now_s)
        repeats = (
            (index, name)
            for index, name in earlier.values()
            if index >= lowest and backup.suffix_of(name) == suffix
        )
        at, incarnation = next(repeats, (fresh, incarnation))
    elif at < max(found.at, floor):
        raise ValueError(
            f"the log cannot start at {at}: it must be at least {max(found.at, floor)}"
        )
    incarnation = incarnation or backup.new_incarnation(found)
    if not incarnation.endswith(suffix):
        incarnation = incarnation.removesuffix(backup.PAUSED_SUFFIX) + suffix
    existing = {name for name, made in earlier.items() if made == (at, incarnation)}
    return Plan(found.path, found.at, at, incarnation, existing, set(earlier))


def check_pausable(gates: Iterable[Scope], queues: Iterable[str], incarnation: str) -> None:
    """Raises ValueError if the queues cannot all be paused."""
    if incarnation.endswith(backup.SAFE_SUFFIX):
        queues = [*queues, backup.SAFE_MODE_QUEUE]
    if len({*gates, *((ScopeKind.QUEUE, name) for name in queues)}) > GATES_MAX:
        raise ValueError(
            f"at most {GATES_MAX} queues can be paused; stop the workers, and pass --no-paused"
        )


def make(config: Config, node_id: str, decided: Plan) -> Path:
    """Makes the data folder of one node; returns it.

    Raises:
        RaftError: the folder holds something, or the backup cannot be used.
        OSError: it cannot be read, or the folder not be written.
    """
    folder = config.node_data_dir(node_id)
    if node_id in decided.existing:
        return folder
    make_folder(folder.parent)
    backup.restore(
        decided.backup,
        folder,
        cluster_id=config.cluster_id,
        node_id=node_id,
        at=decided.at,
        incarnation=decided.incarnation,
        forbid_downgrade=decided.schema > FIRST_RELEASED_SCHEMA,
    )
    return folder
