"""Makes the data folders of all shards from one backup, with one first index and incarnation."""

import dataclasses
import hashlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from tocsin._durable import make_folder
from tocsin_node.config import Config
from tocsin_node.core.rules.resources.limits import pause_gate
from tocsin_node.core.sharding import HOME, ShardState
from tocsin_node.core.snapshot import capture
from tocsin_node.leader.paused_restore import pause_commands
from tocsin_node.raft.errors import WrongDataDir
from tocsin_node.raft.storage import backup
from tocsin_node.raft.storage.records import Base
from tocsin_node.raft.storage.snapshot import Snapshot
from tocsin_node.recovery import restore
from tocsin_node.shards.backup import bundle
from tocsin_node.shards.backup.settle import copy_tables, settle
from tocsin_node.shards.backup.survey import BackupInventory, Settlement, load_part
from tocsin_node.shards.copies import editions
from tocsin_node.shards.process import folders


@dataclass(frozen=True)
class ShardedPlan:
    """What a restore of a sharded cluster will write.

    Attributes:
        shards: those that get a folder, by id.
        fingerprint: identifies the whole backup and the shards that were given up.
    """

    start: restore.Plan
    survey: BackupInventory
    settlement: Settlement
    shards: Sequence[int]
    fingerprint: str


def plan(
    config: Config,
    file: Path,
    *,
    node_ids: Sequence[str],
    without: Collection[int] = (),
    **options: Any,
) -> ShardedPlan:
    """Like `restore.plan`, with the same options and errors.

    Args:
        without: shards that the backup lacks, and that the cluster will do without.
    """
    restore.check_founders(config)
    parts = bundle.parts(file)
    if (cluster_id := parts[0].store.cluster_id) != config.cluster_id:
        raise WrongDataDir(f"{file} belongs to cluster {cluster_id}, not to {config.cluster_id}")
    survey = BackupInventory.of(parts)
    _require_whole(file, survey.missing(), without)
    settlement = survey.settle(without)
    live = {each.id for each in settlement.shards.values() if each.state is not ShardState.REMOVED}
    shards = sorted(survey.parts.keys() & {HOME, *live})
    whole = _as_one(file, survey, without)
    targets = {
        folders.shard_folder(config.data_dir, node_id, shard): node_id
        for node_id in node_ids
        for shard in shards
    }
    start = restore.plan_start(whole, targets, **options)
    if backup.starts_paused(start.incarnation):
        restore.check_pausable(survey.gates, survey.queues, start.incarnation)
    start = dataclasses.replace(
        start,
        backup_index=survey.parts[HOME].part.snapshot.at,
        in_flight=tuple(sorted(set(survey.leased))[: restore.IN_FLIGHT_SHOWN]),
    )
    return ShardedPlan(start, survey, settlement, shards, backup.fingerprint(whole))


def make(config: Config, node_ids: Sequence[str], decided: ShardedPlan) -> None:
    """Makes the nodes' folders that do not exist yet. Raises as `restore.make`.

    Home's come first: they list the shards, so a node notices if the restore was interrupted.
    """
    start, home = decided.start, editions.EMPTY
    make_folder(config.data_dir)
    for shard in decided.shards:
        part = decided.survey.parts[shard].part
        state = load_part(part)
        settle(state, decided.settlement)
        if shard != HOME:
            copy_tables(state, home, start.at)
        else:
            # Only home may pause a queue, and no shard may dispatch before the pause arrives.
            if backup.starts_paused(start.incarnation):
                for command in pause_commands(state, decided.survey.queues, start.incarnation):
                    pause_gate(state, command)
            home = editions.capture(state)
        for node_id in node_ids:
            folder = folders.shard_folder(config.data_dir, node_id, shard)
            if folder.name not in start.existing:
                backup.make_folder(
                    folder,
                    Base(start.at, part.snapshot.term),
                    capture(state).chunks(),
                    cluster_id=config.cluster_id,
                    node_id=node_id,
                    incarnation=start.incarnation,
                    backup=decided.fingerprint,
                    forbid_downgrade=True,
                    shard_id=shard,
                    complete=partial(_describe, decided.settlement, shard),
                )
        del state  # before the next one is loaded


def _describe(settlement: Settlement, shard: int, folder: Path) -> None:
    """Adds the file that the node's supervisor reads."""
    if shard != HOME:
        folders.write_plan(folder, folders.Plan(shard, settlement.shards[shard].port_offset))
        return
    active, removed = (
        tuple(each.id for each in settlement.shards.values() if each.state is state)
        for state in (ShardState.ACTIVE, ShardState.REMOVED)
    )
    folders.write_roster(folder, folders.Roster(active, removed))


def _require_whole(file: Path, missing: Sequence[int], without: Collection[int]) -> None:
    if needless := sorted(set(without) - set(missing)):
        raise ValueError(f"--without-shard {needless[0]}: {file} does not lack that shard")
    if lacking := [each for each in missing if each not in without]:
        advice = "combine it with another backup: tocsin backup merge"
        if HOME not in lacking:
            advice += f"; if no copy is left, give up its namespaces: --without-shard {lacking[0]}"
        raise ValueError(
            f"{file} lacks shard {', '.join(map(str, lacking))}, and only a whole cluster can be "
            f"restored; {advice}"
        )


def _as_one(file: Path, survey: BackupInventory, without: Collection[int]) -> Snapshot:
    """One snapshot that represents all parts, where a restore needs an index and identity."""
    digest = hashlib.blake2b(repr(sorted(set(without))).encode())
    for _, summary in sorted(survey.parts.items()):
        digest.update(backup.fingerprint(summary.part.snapshot).encode())
    return Snapshot(file, survey.top_index, 0, 0, digest.digest())
