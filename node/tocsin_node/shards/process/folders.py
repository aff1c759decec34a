"""The files by which a node knows its shards while home's process is down.

A shard's folder holds its plan. Its process starts only if the folder also has an identity, which
`create` alone gives it. So an empty folder, which may be an unmounted disk, never becomes a voter.
"""

import dataclasses
import re
from pathlib import Path
from typing import TypeVar

import msgspec

from tocsin._durable import make_folder
from tocsin_node.config import Config, parse_node
from tocsin_node.raft.errors import WrongDataDir, recovery_advice
from tocsin_node.raft.storage.datadir import DataDir, has_identity, write_durably

PLAN_NAME = "shard.json"
ROSTER_NAME = "shards.json"

_T = TypeVar("_T")

Founders = dict[str, dict[str, str]]  # the addresses in home, by member and listener


class Plan(msgspec.Struct, frozen=True):
    """What a shard's process needs besides the cluster file."""

    id: int
    port_offset: int
    founders: Founders = {}  # empty: those of the cluster file


class Roster(msgspec.Struct, frozen=True):
    """What home's process has learnt from its log. It is kept in home's folder."""

    active: tuple[int, ...] = ()
    removed: tuple[int, ...] = ()
    rejoin: bool = False  # the operator has asked to join or rejoin, and some folder may be missing


def shard_folder(data_dir: Path, node_id: str, shard_id: int) -> Path:
    return data_dir / (f"{node_id}.shard-{shard_id}" if shard_id else node_id)


def shard_folders(data_dir: Path, node_id: str) -> dict[int, Path]:
    """The node's folders that hold a shard's data, by id. Home's is not among them."""
    name = re.compile(re.escape(node_id) + r"\.shard-([1-9][0-9]{0,8})")
    try:
        matches = [(name.fullmatch(path.name), path) for path in data_dir.iterdir()]
    except OSError:
        return {}
    return dict(sorted((int(m[1]), path) for m, path in matches if m and has_identity(path)))


def is_sharded(data_dir: Path, node_id: str) -> bool:
    return bool(shard_folders(data_dir, node_id) or read_roster(data_dir / node_id).active)


def lost_shards(data_dir: Path, node_id: str) -> list[int]:
    """The active shards of which this node has no data."""
    present = shard_folders(data_dir, node_id)
    return [each for each in read_roster(data_dir / node_id).active if each not in present]


def lock_file(data_dir: Path, node_id: str) -> Path:
    """The file that the node's supervisor locks."""
    return data_dir / f"{node_id}.lock"


def read_plan(config: Config, node_id: str, shard_id: int) -> Plan:
    """Reads the plan in a shard's folder. Raises WrongDataDir."""
    folder = shard_folder(config.data_dir, node_id, shard_id)
    try:
        return _read(folder / PLAN_NAME, Plan)
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise WrongDataDir(
            f"{folder / PLAN_NAME} cannot be read: {error}; {recovery_advice(node_id)}"
        ) from error


def write_plan(folder: Path, plan: Plan) -> None:
    write_durably(folder / PLAN_NAME, msgspec.json.encode(plan))


def read_roster(home_folder: Path) -> Roster:
    """Reads the roster. A missing or damaged file counts as empty: home's process rewrites it."""
    try:
        return _read(home_folder / ROSTER_NAME, Roster)
    except OSError, ValueError, msgspec.DecodeError:
        return Roster()


def write_roster(home_folder: Path, roster: Roster) -> None:
    write_durably(home_folder / ROSTER_NAME, msgspec.json.encode(roster))


def create(config: Config, node_id: str, plan: Plan, *, rejoin: bool) -> None:
    """Makes a shard's folder, unless it has data. Raises OSError or StartRefused.

    Args:
        rejoin: the process has no vote until it has caught up. Otherwise it is a founder.
    """
    folder = shard_folder(config.data_dir, node_id, plan.id)
    if has_identity(folder):
        return
    make_folder(folder)
    write_plan(folder, plan)
    DataDir.claim(
        folder,
        cluster_id=config.cluster_id,
        node_id=node_id,
        members=tuple(plan.founders) or config.founder_ids,
        rejoin=rejoin,
        first_index=config.raft.first_index,
        shard_id=plan.id,
    ).release()


def shard_config(home: Config, plan: Plan) -> Config:
    """The configuration of a shard, whose founders are the members at the time it was added."""
    if plan.founders:
        listed = {node.id: node for node in home.nodes}
        founders = [
            (listed.pop(id_, None) or parse_node(id_, addresses)).model_copy(update={"added": None})
            for id_, addresses in plan.founders.items()
        ]
        others = [node.model_copy(update={"added": True}) for node in listed.values()]
        home = dataclasses.replace(home, nodes=(*founders, *others))
    return home.for_shard(plan.id, plan.port_offset)


def _read(file: Path, kind: type[_T]) -> _T:
    return msgspec.json.decode(file.read_bytes(), type=kind)
