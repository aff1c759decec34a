"""Connects a node's archive with those of the other members, through internal calls."""

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

from tocsin_node.admission import RequestError
from tocsin_node.archive import reading
from tocsin_node.archive.database import Database
from tocsin_node.archive.records import Contents, Cursor, Page, Unavailable
from tocsin_node.archive.upkeep import Upkeep
from tocsin_node.group import RaftGroup
from tocsin_node.runtime.tasks import keep_running
from tocsin_node.shards.procedures import Peers, Procedure, Procedures

CONTENTS = Procedure("archive_contents", bool, Contents, any_node=True)
PAGE = Procedure("archive_page", Cursor, Page, any_node=True)
TIMEOUT_S = 20.0

_T = TypeVar("_T")


class Archives:
    """Implements `upkeep.Members`, and starts and stops this node's archive."""

    def __init__(self, group: RaftGroup, peers: Peers, procedures: Procedures) -> None:
        self._replica, self._archive, self._peers = group.replica, group.archive, peers
        self._upkeep = Upkeep(group.replica, group.archive, self)
        self._watching: asyncio.Task[None] | None = None
        procedures.add(CONTENTS, lambda _: self._serve(reading.contents))
        procedures.add(PAGE, lambda cursor: self._serve(reading.page, cursor))

    def start(self, database: Database | None = None) -> None:
        """As `Archive.start`."""
        if database is None:
            self._watching = keep_running(self._archive.disk.run, "measuring the disk")
        if self._replica.config.archive.enabled:
            self._archive.start(database)
            self._upkeep.start()

    async def stop(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
        self._upkeep.stop()
        await self._archive.stop()

    def reachable(self) -> list[str]:
        return [peer.id for peer in self._replica.engine.peer_status() if peer.reachable]

    async def contents(self, member: str) -> Contents:
        return await self._ask(member, CONTENTS, True)

    async def page(self, member: str, cursor: Cursor) -> Page:
        return await self._ask(member, PAGE, cursor)

    async def _ask(self, member: str, procedure: Procedure[Any, _T], request: object) -> _T:
        shard = self._replica.config.shard_id
        try:
            return await self._peers.call(
                shard, procedure, request, timeout_s=TIMEOUT_S, member=member
            )
        except RequestError as error:
            raise Unavailable(error.message) from error

    async def _serve(self, function: Callable[..., _T], *arguments: object) -> _T:
        try:
            return await self._archive.read(function, *arguments, timeout_s=TIMEOUT_S)
        except Unavailable as error:
            raise RequestError("SHARD_UNAVAILABLE", f"the archive: {error}") from error
