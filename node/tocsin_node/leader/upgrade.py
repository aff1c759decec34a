"""Lets the cluster use the commands of a newer release once every member understands them.

Owns the moment. Each member says in the first frame of every Raft link how much of the log's
language it understands; when all have, the leader logs the least of it. What has not been logged so
is not proposed (replica.py), and it never goes back. Refuses to guess: a member that was not linked
since this node started counts as knowing nothing new.
"""

from __future__ import annotations

import asyncio
import logging

from tocsin_node.core.command import SCHEMA, EnableAuth, UseSchema
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Replica

LOOK_S = 1.0  # between two looks while a member is behind, or was not heard yet

log = logging.getLogger(__name__)


class Upgrade(LeaderLoop):
    """Runs only until the cluster uses all that this release knows."""

    def __init__(self, replica: Replica, *, schema: int = SCHEMA) -> None:
        super().__init__("upgrade")
        self._replica = replica
        self._schema = schema  # what this node understands

    async def _run(self) -> None:
        if self._replica.state.schema < self._schema or self._must_enable_auth():
            await super()._run()

    async def _pass(self) -> None:
        level = self._understood()
        if level > self._replica.state.schema:
            log.info("all members support command schema %d; enabling it", level)
            await self._replica.execute(UseSchema(level), reserved=True)
        if self._must_enable_auth():
            log.info("enabling authentication for the whole cluster")
            await self._replica.execute(EnableAuth(), reserved=True)
        await asyncio.sleep(LOOK_S)

    def _must_enable_auth(self) -> bool:
        state, configured = self._replica.state, self._replica.config.auth is not None
        return configured and not state.access.enabled and state.schema >= EnableAuth.schema

    def _understood(self) -> int:
        """What every member understands, as far as this node has heard."""
        others = (peer.schema for peer in self._replica.engine.peer_status())
        return min([self._schema, *(0 if schema is None else schema for schema in others)])
