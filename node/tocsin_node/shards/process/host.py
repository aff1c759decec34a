"""Prepares this node for its shards. It runs in home's process, on leaders and followers alike.

It makes the shards' folders, which the supervisor then finds. A folder is made only when home's
leader founds the shard, or when the operator has asked this node to join or rejoin.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterator

import msgspec
from msgspec.structs import replace

from tocsin_node.admission import RequestError
from tocsin_node.config import ConfigError, UnknownNode, load
from tocsin_node.core.sharding import Shard, ShardState
from tocsin_node.monitoring.coverage import awaits_standbys
from tocsin_node.raft.errors import StartRefused, rejoin_command
from tocsin_node.raft.storage.datadir import has_identity
from tocsin_node.replica import Changes, Replica
from tocsin_node.shards.procedures import Peers, Procedure
from tocsin_node.shards.process import folders, ports
from tocsin_node.shards.process.folders import Founders, Plan

LOOK_S = 0.25
CHECK_FOLDERS_S = 2.0
RESTART_AFTER_S = 0.1  # lets the response be sent first

log = logging.getLogger("tocsin_node.shards.host")


class HostState(msgspec.Struct, frozen=True):
    """One member, with regard to one shard. `founders` is None if it has no folder for it."""

    is_supervised: bool
    is_restarting: bool
    founders: Founders | None
    awaits_standbys: bool = False


CHECK_HOST = Procedure("check_host", Shard, str, any_node=True)  # returns the obstacle, if any
INSPECT_HOST = Procedure("inspect_host", int, HostState, any_node=True)
RESTART_HOST = Procedure("restart_host", bool, bool, any_node=True)
PREPARE_HOST = Procedure("prepare_host", Plan, bool, any_node=True)
GET_FOUNDERS = Procedure("get_founders", bool, Founders, any_node=True)  # served by each shard


class Host:
    """Does nothing until `attach` is called, as in a node that runs inside another program."""

    def __init__(self, replica: Replica, peers: Peers) -> None:
        self._replica = replica
        self._peers = peers
        self._config = replica.config
        self._node_id = replica.engine.node_id
        self._is_attached = self._is_restarting = False
        self._restart: Callable[[], None] | None = None
        self._roster = folders.Roster()
        self._rejoin = False
        self._rejoin_index: int | None = None  # the log up to here names all shards to rejoin
        self._problems: dict[int, str] = {}
        self._creating = asyncio.Lock()

    @property
    def is_attached(self) -> bool:
        return self._is_attached

    def attach(self, *, rejoin: bool, restart: Callable[[], None] | None) -> None:
        """Call once the engine has started, and then run `follow`.

        Args:
            rejoin: the operator has asked to join or rejoin.
            restart: restarts the node as a supervisor; None if it has one.
        """
        self._is_attached, self._restart = True, restart
        self._roster = folders.read_roster(self._config.node_data_dir(self._node_id))
        self._rejoin = rejoin or self._roster.rejoin or not self._replica.engine.has_vote

    async def follow(self) -> None:
        """Keeps the roster and the folders in line with the list of shards."""
        while True:
            await self._write_roster()
            if not self._replica.state.sharding.is_sharded and not self._rejoin:
                await self._until_sharded()
            self._problems = await self._find_folders()
            if self._roster.active:
                self._restart_soon()
            await asyncio.sleep(LOOK_S if self._rejoin else CHECK_FOLDERS_S)

    def alarms(self) -> Iterator[str]:
        yield from self._problems.values()

    async def check(self, shard: Shard) -> str:
        if not self._is_attached:
            return "it was not started with tocsin node"
        offsets = {each.id: each.port_offset for each in self._replica.state.sharding.live()}
        return await asyncio.to_thread(self._obstacle, shard, offsets)

    async def inspect(self, shard_id: int) -> HostState:
        if not self._is_attached:
            raise RequestError("SHARD_REFUSED", "it is still starting")
        founders = None
        if self._has_folder(shard_id):
            founders = folders.read_plan(self._config, self._node_id, shard_id).founders
        awaits = awaits_standbys(self._replica.engine)
        return HostState(self._restart is None, self._is_restarting, founders, awaits)

    async def restart(self, _: bool) -> bool:
        self._restart_soon()
        return True

    async def prepare(self, plan: Plan) -> bool:
        """Makes a founder's folder, unless it is too late: the node may have voted and lost one."""
        shard = self._replica.state.sharding.shard(plan.id)
        if shard is None or shard.state is not ShardState.FOUNDING:
            raise RequestError("SHARD_REFUSED", "it has not caught up with home")
        if not self._replica.engine.has_vote:
            raise RequestError("SHARD_REFUSED", "it is still joining")
        await self._create(plan, rejoin=self._node_id not in plan.founders)
        return True

    async def _until_sharded(self) -> None:
        sharded = asyncio.Event()

        def look(changes: Changes) -> None:
            if changes.state.sharding.shards:
                sharded.set()

        unsubscribe = self._replica.subscribe(look)
        try:
            await sharded.wait()
        finally:
            unsubscribe()

    async def _write_roster(self) -> None:
        """Writes the roster, never removing facts, because a restart replays older states."""
        old, shards = self._roster, self._replica.state.sharding.shards.values()
        removed = {*old.removed, *(s.id for s in shards if s.state is ShardState.REMOVED)}
        active = {*old.active, *(s.id for s in shards if s.state is ShardState.ACTIVE)} - removed
        new = replace(
            old, active=tuple(sorted(active)), removed=tuple(sorted(removed)), rejoin=self._rejoin
        )
        if new != old:
            folder = self._config.node_data_dir(self._node_id)
            try:
                await asyncio.to_thread(folders.write_roster, folder, new)
                self._roster = new
            except OSError as error:
                log.warning("cannot write %s: %s", folder / folders.ROSTER_NAME, error)

    async def _find_folders(self) -> dict[int, str]:
        """Makes the missing folders if the operator has asked. Returns the alarms by shard."""
        engine, sharding = self._replica.engine, self._replica.state.sharding
        if self._rejoin_index is None and engine.has_vote:
            self._rejoin_index = engine.last_index
        knows_all = self._rejoin_index is not None and engine.applied_index >= self._rejoin_index
        missing = [
            shard
            for shard in sharding.live()[1:]
            if shard.id not in self._roster.removed and not self._has_folder(shard.id)
        ]
        if knows_all and not missing:
            self._rejoin = False
        active = [shard for shard in missing if shard.state is ShardState.ACTIVE]
        if active:
            self._replica.alarms.add("shard_data", self.alarms)
        problems = await asyncio.gather(*map(self._replace_folder, active))
        return {shard.id: text for shard, text in zip(active, problems, strict=True) if text}

    async def _replace_folder(self, shard: Shard) -> str:
        folder = folders.shard_folder(self._config.data_dir, self._node_id, shard.id)
        problem = f"node {self._node_id} has no data of shard {shard.id} in {folder}"
        if not self._rejoin:
            return (
                f"{problem}: check that its disk is mounted; if the data is lost, restart the node"
                f" once with: {rejoin_command(self._node_id)}"
            )
        try:
            founders = await self._peers.call(shard.id, GET_FOUNDERS, True)
            await self._create(Plan(shard.id, shard.port_offset, founders), rejoin=True)
        except RequestError as error:
            return f"{problem}, and cannot join it yet: {error.message}"
        return ""

    async def _create(self, plan: Plan, *, rejoin: bool) -> None:
        async with self._creating:
            try:
                await asyncio.to_thread(
                    folders.create, self._config, self._node_id, plan, rejoin=rejoin
                )
            except (OSError, StartRefused) as error:
                raise RequestError("SHARD_REFUSED", f"cannot make its folder: {error}") from error

    def _has_folder(self, shard_id: int) -> bool:
        return has_identity(folders.shard_folder(self._config.data_dir, self._node_id, shard_id))

    def _restart_soon(self) -> None:
        if self._restart is not None and not self._is_restarting:
            self._is_restarting = True
            log.info("node %s restarts to run one process for each shard", self._node_id)
            asyncio.get_running_loop().call_later(RESTART_AFTER_S, self._restart)

    def _obstacle(self, shard: Shard, offsets: dict[int, int]) -> str:
        config, node_id = self._config, self._node_id
        try:
            load(config.path).node(node_id)
        except (ConfigError, UnknownNode) as error:
            return f"a new process could not read its cluster file: {error}"
        if not os.access(config.data_dir, os.W_OK):
            return f"it cannot write to {config.data_dir}"
        if self._has_folder(shard.id):
            folder = folders.shard_folder(config.data_dir, node_id, shard.id)
            return f"{folder} holds data from another cluster or an earlier restore; move it away"
        local = ports.local_addresses(config.node(node_id))
        wanted = ports.shifted(local, shard.port_offset)
        problem = ports.conflict({node_id: local}, offsets | {shard.id: shard.port_offset})
        problem = problem or ports.unusable(wanted[key] for key in wanted if key != ports.SHARED)
        return problem and f"{problem}; choose another port offset"
