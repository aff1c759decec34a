"""Connects the loops and calls of moves to a shard's process."""

import asyncio
from collections.abc import Callable, Sequence

from tocsin_node.admission import RequestError
from tocsin_node.core.command import Complete, ShardCommand
from tocsin_node.core.result import Result
from tocsin_node.core.store.state import State
from tocsin_node.group import RaftGroup
from tocsin_node.leader.leases import CHECKS_MAX
from tocsin_node.shards.moving.announcer import Announcer
from tocsin_node.shards.moving.checks import MoveChecks
from tocsin_node.shards.moving.driver import Driver
from tocsin_node.shards.moving.service import MoveService
from tocsin_node.shards.moving.site import NoAnswer
from tocsin_node.shards.moving.survey import MoveReporter
from tocsin_node.shards.procedures import Peers, Procedures
from tocsin_node.shards.service import ShardService

STOP_S = 3.5  # in which even a paced worker sends a heartbeat, and learns that it must stop


def add_moves(
    group: RaftGroup, peers: Peers, procedures: Procedures, service: ShardService
) -> None:
    site = _NodeSite(group, peers, MoveChecks(group.replica, peers, procedures))
    group.leadership.add(Announcer(site))
    group.leadership.add(Driver(site))
    MoveReporter(group.replica, procedures)
    moves = MoveService(group.replica, peers)
    service.implement("MoveNamespaces", moves.move)
    service.implement("ListMoves", moves.list_moves)
    service.implement("AbortMove", moves.abort)
    service.implement("PlanBalance", moves.plan_balance)


class _NodeSite:
    """Implements `Site`."""

    def __init__(self, group: RaftGroup, peers: Peers, checks: MoveChecks) -> None:
        self._replica, self._leases, self._peers = group.replica, group.leases, peers
        self.now_ms = group.replica.clock.now_ms
        self.elapsed_ms = group.replica.clock.elapsed_ms
        self.obstacle = checks.obstacle
        self.lack_of_room = checks.lack_of_room

    @property
    def state(self) -> State:
        return self._replica.state

    def subscribe(self, listener: Callable[[], None]) -> None:
        self._replica.subscribe(lambda changes: listener())

    async def execute(self, shard: int, command: ShardCommand) -> Result:
        if shard == self._replica.config.shard_id:
            (result,) = await self._replica.execute_many([command], reserved=True)
            return result
        try:
            return await self._peers.execute(shard, command)
        except RequestError as error:
            raise NoAnswer(error.message) from error

    async def end_leases(self, reports: Sequence[Complete]) -> None:
        self._leases.seal(reports)
        await asyncio.sleep(STOP_S)
        for start in range(0, len(reports), CHECKS_MAX):
            await self._leases.end(reports[start : start + CHECKS_MAX])
