"""Passes the alarms of other shards to an alarm subscription, which lives in one shard."""

import asyncio

from tocsin_node.admission import RequestError
from tocsin_node.leader.alarm_events import leader_alarms
from tocsin_node.replica import Replica
from tocsin_node.shards.procedures import Peers, Procedure, Procedures

LIST_ALARMS = Procedure("alarms", bool, dict[str, list[str]])
TIMEOUT_S = 2.0


class ShardAlarms:
    def __init__(self, replica: Replica, peers: Peers, procedures: Procedures) -> None:
        self._replica = replica
        self._peers = peers
        procedures.add(LIST_ALARMS, self._list)
        replica.alarms.of_other_shards = self._collect

    async def _list(self, _: bool) -> dict[str, list[str]]:
        return leader_alarms(self._replica)

    async def _collect(self) -> list[tuple[str, str]]:
        own = self._replica.config.shard_id
        others = [each.id for each in self._replica.state.sharding.active() if each.id != own]
        return [alarm for found in await asyncio.gather(*map(self._ask, others)) for alarm in found]

    async def _ask(self, shard: int) -> list[tuple[str, str]]:
        try:
            found = await self._peers.call(shard, LIST_ALARMS, True, timeout_s=TIMEOUT_S)
        except RequestError:
            return [("shards", f"shard {shard} has no leader that answers")]
        return [(kind, f"shard {shard}: {text}") for kind in found for text in found[kind]]
