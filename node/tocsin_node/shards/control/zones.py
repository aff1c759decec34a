"""Lets home choose the rules of a time zone that another shard is the first to use."""

import logging

from tocsin_node.admission import RequestError
from tocsin_node.core.model import ZoneRules
from tocsin_node.core.sharding import HOME
from tocsin_node.group import RaftGroup
from tocsin_node.shards.procedures import Peers, Procedure, Procedures

ASK_TIMEOUT_S = 2.0

ZONE_RULES = Procedure("zone-rules", list[str], list[ZoneRules])

log = logging.getLogger(__name__)


class SharedZones:
    def __init__(self, group: RaftGroup, peers: Peers, procedures: Procedures) -> None:
        self._group = group
        self._peers = peers
        if group.replica.config.shard_id == HOME:
            procedures.add(ZONE_RULES, self._rules)
        else:
            group.zones.ask_home = self._ask

    async def _rules(self, keys: list[str]) -> list[ZoneRules]:
        await self._group.zones.know_zones(keys)
        state = self._group.replica.state
        current = ((key, state.zones[key]) for key in keys if key in state.zones)
        return [ZoneRules(*named, state.zone_rules[named]) for named in current]

    async def _ask(self, keys: list[str], timeout_s: float) -> list[ZoneRules]:
        """Returns no rules if home does not answer, because a shard must work without it."""
        try:
            timeout_s = min(ASK_TIMEOUT_S, timeout_s / 2)
            return await self._peers.call(HOME, ZONE_RULES, keys, timeout_s=timeout_s)
        except RequestError as error:
            log.warning("using this node's rules for %s: %s", ", ".join(keys), error.message)
            return []
