"""Reads the parts of a backup, and decides which shard each namespace is restored to.

Parts that were extracted from stopped nodes end at different points. A namespace can then be in
several of them, or in none. The complete copy with the highest epoch wins.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core.model import Scope, ScopeKind, namespace_of
from tocsin_node.core.movement import ArrivalStep, Step
from tocsin_node.core.rules.sharding import fence_ties
from tocsin_node.core.sharding import HOME, Ownership, Phase, Placement, Shard, ShardState
from tocsin_node.core.store.state import State
from tocsin_node.raft.errors import SnapshotDamaged
from tocsin_node.recovery.backups import BackupError, load_state
from tocsin_node.shards.backup.bundle import Part

_STATES = tuple(ShardState)


class _Recency(IntEnum):
    """Orders the copies that the source and the target of one move hold."""

    BEFORE_SEAL = 0
    STAGED = 1
    SEALED = 2  # equal to the staged copy, but needs no installing
    SETTLED = 3  # activated by the target, or resumed by the source


class _Copy(NamedTuple):
    epoch: int
    recency: _Recency
    shard: int


@dataclass(frozen=True)
class PartSummary:
    shard: int
    part: Part
    time_ms: int
    schema: int
    incarnation: str
    job_count: int
    run_count: int


@dataclass(frozen=True)
class Settlement:
    """What every shard starts with.

    Attributes:
        lost: namespaces without a complete copy. They are restored empty.
        moved_back: namespaces that are restored to another shard than the newest record names.
    """

    shards: Mapping[int, Shard]
    directory: Mapping[str, Placement]
    lost: Sequence[str]
    moved_back: Sequence[str]


@dataclass
class BackupInventory:
    """What the parts hold together. Only one state is in memory at a time."""

    parts: dict[int, PartSummary] = field(default_factory=dict)
    shards: dict[int, Shard] = field(default_factory=dict)
    leased: list[str] = field(default_factory=list)
    queues: set[str] = field(default_factory=set)  # in use
    gates: set[Scope] = field(default_factory=set)  # of home
    top_index: int = 0  # no token, etag or epoch in the backup is higher
    _copies: defaultdict[str, list[_Copy]] = field(default_factory=lambda: defaultdict(list))
    _placements: dict[str, Placement] = field(default_factory=dict)  # the newest known
    _epochs: dict[str, int] = field(default_factory=dict)  # the highest of any ownership record
    _unplaced: set[str] = field(default_factory=set)  # with data at home, but no record

    @classmethod
    def of(cls, parts: Sequence[Part]) -> BackupInventory:
        """Verifies every checksum and loads every state. Raises one of `backups.ERRORS`."""
        survey = cls()
        for part in parts:
            survey.add(part, load_part(part))
        return survey

    def add(self, part: Part, state: State) -> None:
        sharding, shard = state.sharding, shard_of(part, state)
        counts = len(state.jobs), len(state.runs)
        self.parts[shard] = PartSummary(
            shard, part, state.time_ms, state.schema, state.incarnation, *counts
        )
        self.top_index = max(
            self.top_index,
            part.snapshot.at,
            installing_index(state),
            *(each.epoch for each in sharding.directory.values()),
            *(each.epoch for each in sharding.ownership.values()),
        )
        self.leased += state.leases
        self.queues.update(state.used_queues())
        for each in sharding.shards.values():
            known = self.shards.get(each.id, each)
            self.shards[each.id] = max(known, each, key=lambda one: _STATES.index(one.state))
        for placement in sharding.directory.values():
            self._note(placement)
        for namespace, record in sharding.ownership.items():
            self._epochs[namespace] = max(record.epoch, self._epochs.get(namespace, 0))
            if (recency := _recency(state, record)) is not None:
                self._copies[namespace].append(_Copy(record.epoch, recency, shard))
            if record.phase is Phase.RELEASED:
                self._note(Placement(namespace, record.peer, record.epoch))
        if shard == HOME:
            self._unplaced = unplaced(state)
            self.gates = set(state.gates)

    def missing(self) -> list[int]:
        """The shards that can own namespaces and have no part."""
        active = (each.id for each in self.shards.values() if each.state is ShardState.ACTIVE)
        return sorted({HOME, *active} - self.parts.keys())

    def settle(self, without: Collection[int] = ()) -> Settlement:
        """Assigns each namespace to a shard. The missing shards in `without` become removed."""
        shards = {
            number: replace(each, state=ShardState.REMOVED) if number in without else each
            for number, each in sorted(self.shards.items())
        }
        removed = {each.id for each in shards.values() if each.state is ShardState.REMOVED}
        usable = self.parts.keys() - removed
        directory: dict[str, Placement] = {}
        lost, moved_back = [], []
        for namespace in sorted({*self._placements, *self._epochs}):
            placed = self._placements.get(namespace, Placement(namespace, HOME, 0))
            copies = [each for each in self._copies.get(namespace, ()) if each.shard in usable]
            if namespace in self._unplaced:
                copies.append(_Copy(0, _Recency.BEFORE_SEAL, HOME))
            if copies:
                best = max(copies)
                owner = best.shard
                if owner != placed.shard and best.epoch <= placed.epoch:
                    moved_back.append(namespace)
            else:
                owner = placed.shard if placed.shard in usable else HOME
                # With no record anywhere, it was placed but had not stored anything yet.
                if namespace in self._epochs or owner != placed.shard:
                    lost.append(namespace)
            epoch = max(placed.epoch, self._epochs.get(namespace, 0))
            directory[namespace] = Placement(namespace, owner, epoch)
        return Settlement(shards, directory, lost, moved_back)

    def _note(self, placement: Placement) -> None:
        known = self._placements.get(placement.namespace)
        if known is None or known.epoch < placement.epoch:
            self._placements[placement.namespace] = placement


def load_part(part: Part) -> State:
    try:
        return load_state(part.store, part.snapshot)
    except SnapshotDamaged as error:
        if part.shard is None:
            raise
        raise BackupError(f"in the part of shard {part.shard}: {error}") from error


def shard_of(part: Part, state: State) -> int:
    found = state.sharding.shard_id
    if part.shard not in (None, found):
        raise BackupError(
            f"{part.snapshot.path} lists shard {part.shard}, but that part holds shard {found}"
        )
    return found


def _recency(state: State, record: Ownership) -> _Recency | None:
    """How recent a shard's copy of a namespace is; None if the copy is incomplete."""
    arrival, departure = state.moves.arrival, state.moves.departure
    if record.phase is Phase.RECEIVING:
        verified = (ArrivalStep.VERIFIED, ArrivalStep.INSTALLING)
        is_whole = arrival and arrival.epoch == record.epoch and arrival.step in verified
        return _Recency.STAGED if is_whole else None
    step = departure.step if departure and departure.epoch == record.epoch else None
    if step in (Step.SEALED, Step.RELEASED):  # deleting begins with the next step
        return _Recency.SEALED
    if record.phase in (Phase.RELEASED, Phase.ABORTED):
        return None
    return _Recency.BEFORE_SEAL if step in (Step.WAITING, Step.QUIET) else _Recency.SETTLED


def installing_index(state: State) -> int:
    """The lowest index at which the shard can install a copy that it has verified."""
    manifests = (each.manifest for each in state.transfers.incoming.values())
    return max([state.index, *(each.index + 1 for each in manifests if each)])


def unplaced(state: State) -> set[str]:
    """The namespaces that have data but no ownership record, which only home can have."""
    found = {
        *state.jobs_by_namespace,
        *state.removed.by_namespace,
        *map(namespace_of, state.calendars),
        *(name for kind, name in state.gates if kind is ScopeKind.NAMESPACE),
        *(fence_ties.fence_namespace(state, fence) for fence in state.fences.values()),
    }
    return found - state.sharding.ownership.keys()
