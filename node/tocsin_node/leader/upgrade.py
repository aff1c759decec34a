"""Raises the cluster's command schema once every member supports a newer one.

Each member announces its newest schema in the first frame of every Raft connection. The leader
writes the lowest of those to the Raft log as the cluster's schema, which never decreases.
replica.py refuses commands that need a higher one. A member that has not connected since this node
started counts as supporting nothing new, except when a new cluster begins.

A member can also hold an older schema, which keeps the way back to the previous release open. The
cluster then passes that schema only through the FinalizeUpgrade call.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from tocsin_node.core.command import SCHEMA, Command, EnableAuth, UseSchema
from tocsin_node.core.schemas import FLOOR
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Replica

LOOK_S = 1.0  # poll interval while a member runs an older release or has not connected yet

log = logging.getLogger(__name__)


class Upgrade(LeaderLoop):
    """Enables the newest schema and, if configured, authentication. Idle if both are already on."""

    def __init__(self, replica: Replica, *, schema: int = SCHEMA) -> None:
        super().__init__("upgrade")
        self._replica = replica
        self._schema = schema  # the newest schema that this node supports
        # Set in shards other than home. A hold does not keep them below home's schema.
        self.home_schema: Callable[[], Awaitable[int]] | None = None

    def first_commands(self) -> list[Command]:
        """A new cluster's first jobs get this release's defaults, even if a member is absent."""
        replica = self._replica
        if replica.state.term or self.home_schema:
            return []
        announced = (peer.schema for peer in replica.engine.peer_status())
        level = min([self._schema, *filter(None, announced), *replica.schema_holds().values()])
        return [UseSchema(level)] if level > FLOOR else []

    async def _pass(self) -> None:
        if self._replica.state.schema >= self._schema and not self._must_enable_auth():
            await self._wake.wait(None)
            return
        holds = self._replica.schema_holds
        finalized = 0
        if self.home_schema and self._understood() > self._replica.state.schema and holds():
            finalized = await self.home_schema()
        level = min([self._understood(), *(max(held, finalized) for held in holds().values())])
        if level > self._replica.state.schema:
            log.info("all members support command schema %d; enabling it", level)
            await self._replica.execute(UseSchema(level), reserved=True)
        if self._must_enable_auth():
            log.info("enabling authentication for the whole cluster")
            await self._replica.execute(EnableAuth(), reserved=True)
        await asyncio.sleep(LOOK_S)

    def _must_enable_auth(self) -> bool:
        state, configured = self._replica.state, self._replica.config.has_access_control
        return configured and not state.access.enabled

    def _understood(self) -> int:
        """The newest schema that every member is known to support."""
        others = (peer.schema for peer in self._replica.engine.peer_status())
        return min([self._schema, *(0 if schema is None else schema for schema in others)])
