"""Looks for what would stop a move: limits, time zone rules, clocks, disk space and memory.

Home asks the source's leader, which asks the target's leader, which asks its members. One that does
not answer is skipped, because a move tolerates a member that is down and aborts by itself if the
target is.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from tocsin._platform import memory
from tocsin_node.admission import RequestError
from tocsin_node.core import shares
from tocsin_node.core.model import ScopeKind
from tocsin_node.core.rules.definitions import zones
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.shares import size_text
from tocsin_node.core.store.state import State
from tocsin_node.core.store.transfers import Manifest
from tocsin_node.core.transfer import exporting, staging
from tocsin_node.raft.storage.disk import DISK
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.shards.procedures import Peers, Procedure, Procedures

TARGET_TIMEOUT_S = 2.5
MEMBER_TIMEOUT_S = 1.0
AHEAD_MS = 10_000  # how far a cluster time may be ahead of the wall clocks, beyond the allowed skew
DISK_COPIES = 4  # the journal, two snapshots, and a third while it is written

# The bytes that one unit of a resource takes in a copy, and in memory (see operations/sizing.md).
_UNIT_BYTES = {
    shares.JOBS: (200, 2_000),
    shares.PENDING_RUNS: (100, 1_500),
    shares.FINISHED_RUNS: (150, 1_500),
    shares.FENCES: (100, 400),
    shares.REQUEST_IDS: (80, 400),
    **dict.fromkeys((shares.PAYLOADS, shares.OUTPUTS, shares.CHECKPOINTS), (1, 3)),
}


class Room(NamedTuple):
    """What the rest of a move needs on each host."""

    disk_bytes: int
    memory_bytes: int


OBSTACLE = Procedure("move.obstacle", tuple[list[str], int], str)  # takes namespaces and a target
_ADMIT = Procedure("move.admit", Manifest, str)
_UNKNOWN_TIME = Procedure("move.unknown_time", bool, str)
_HOSTS = Procedure("move.hosts", Room, str)
_HOST = Procedure("move.host", Room, str, any_node=True)


class MoveChecks:
    """Each check returns what would stop the move, or "" if nothing would."""

    def __init__(self, replica: Replica, peers: Peers, procedures: Procedures) -> None:
        self._replica = replica
        self._peers = peers
        procedures.add(OBSTACLE, self._before_start)
        procedures.add(_ADMIT, self._admit)
        procedures.add(_UNKNOWN_TIME, self._unknown_time)
        procedures.add(_HOSTS, self._hosts)
        procedures.add(_HOST, self._host)

    # -- on the source's leader --------------------------------------------------------------------

    async def _before_start(self, request: tuple[list[str], int]) -> str:
        """A move that has started tolerates an unknown time, which is usual after a restart."""
        namespaces, target = request
        found = await asyncio.gather(
            self._unknown_time(True),
            self._ask(target, _UNKNOWN_TIME, True),
            self.obstacle(namespaces, target),
        )
        return _first(found)

    async def obstacle(self, namespaces: Sequence[str], target: int) -> str:
        found = await asyncio.gather(
            self._ask_admission(namespaces, target), self.lack_of_room(namespaces, target)
        )
        return self._time_ahead() or _first(found)

    async def lack_of_room(self, namespaces: Sequence[str], target: int, copied: int = 0) -> str:
        """Checks the hosts' disks and memory, once `copied` bytes have reached the target."""
        size = in_memory = 0
        for resource, (copy_bytes, memory_bytes) in _UNIT_BYTES.items():
            held = capacity.held_by(self._replica.state, resource, namespaces)
            size, in_memory = size + held * copy_bytes, in_memory + held * memory_bytes
        room = Room(DISK_COPIES * max(size, copied) - copied, max(in_memory - copied, copied))
        return await self._ask(target, _HOSTS, room)

    async def _ask_admission(self, namespaces: Sequence[str], target: int) -> str:
        """Asks with all of this shard's zones first, which usually saves a scan of its jobs."""
        manifest = _outline(self._replica.state, namespaces)
        refusal = await self._ask(target, _ADMIT, manifest)
        if refusal and manifest.zones:
            manifest = replace(manifest, zones=await self._zones_of(namespaces))
            refusal = await self._ask(target, _ADMIT, manifest)
        return refusal

    async def _zones_of(self, namespaces: Sequence[str]) -> tuple[str, ...]:
        prefixes, found = tuple(f"{name}/" for name in namespaces), set[str | None]()
        jobs = list(self._replica.state.jobs.values())
        async for part in TimeSlice(self._replica.clock).parts(jobs, 500):
            for job in part:
                if job.name.startswith(prefixes):
                    found.update(map(zones.zone_of, job.template.schedules))
        return tuple(sorted(filter(None, found)))

    # -- on the target's leader --------------------------------------------------------------------

    async def _admit(self, manifest: Manifest) -> str:
        return self._time_ahead() or staging.refusal(self._replica.state, manifest)

    async def _hosts(self, room: Room) -> str:
        shard, peers = self._replica.config.shard_id, self._replica.engine.peer_status()
        others = (self._ask(shard, _HOST, room, member=peer.id) for peer in peers if peer.reachable)
        return _first(await asyncio.gather(self._host(room), *others))

    async def _host(self, room: Room) -> str:
        config, node = self._replica.config, self._replica.engine.node_id
        with contextlib.suppress(OSError):  # an embedded node has no folder
            free = DISK.free_bytes(config.node_data_dir(node)) - config.raft.disk_min_free_bytes
            if free < room.disk_bytes:
                return (
                    f"node {node} has {size_text(max(0, free))} of disk space above "
                    f"raft.disk_min_free, and the move needs {size_text(room.disk_bytes)}; free at "
                    f"least {size_text(room.disk_bytes - free)} there, or lower raft.disk_min_free"
                )
        available = memory.available_bytes()
        if available is not None and available < room.memory_bytes:
            return (
                f"node {node} has {size_text(available)} of memory available, and the move needs "
                f"{size_text(room.memory_bytes)}"
            )
        return ""

    # -- on both -----------------------------------------------------------------------------------

    def _time_ahead(self) -> str:
        """Such a source would make the target wait, and such a target would start runs early."""
        clock = self._replica.clock
        if (ahead_ms := clock.ahead_ms()) <= clock.max_skew_ms + AHEAD_MS:
            return ""
        return (
            f"the cluster time of shard {self._replica.config.shard_id} is {ahead_ms // 1_000} s "
            "ahead of the wall clocks; move when they have caught up"
        )

    async def _unknown_time(self, _: bool) -> str:
        if self._replica.clock.is_known and not self._replica.clock.awaits_confirmation:
            return ""
        shard = self._replica.config.shard_id
        return f"the cluster time of shard {shard} is not known; see tocsin cluster status"

    async def _ask(
        self, shard: int, check: Procedure[Any, str], request: Any, *, member: str | None = None
    ) -> str:
        timeout_s = MEMBER_TIMEOUT_S if member else TARGET_TIMEOUT_S
        try:
            return await self._peers.call(shard, check, request, timeout_s=timeout_s, member=member)
        except RequestError:
            return ""


def _outline(state: State, namespaces: Sequence[str]) -> Manifest:
    """The manifest of a move, as far as it is known without reading its data."""
    return Manifest(
        namespaces=tuple(namespaces),
        schema=state.schema,
        index=state.index,
        tzdata=state.tzdata,
        zones=tuple(state.zones),
        sections=(),
        amounts={
            each.name: capacity.held_by(state, each, namespaces)
            for each in exporting.RESERVED
            if each is not shares.BACKFILLS  # a move waits until they have ended
        },
        gates=sum((ScopeKind.NAMESPACE, name) in state.gates for name in namespaces),
        hosts=0,
        operations=(),
    )


def _first(problems: Sequence[str]) -> str:
    return next(filter(None, problems), "")
