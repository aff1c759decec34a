"""The loop on home's leader that hands a recorded move to its source."""

import asyncio
import logging

from tocsin_node.core.command import BeginDeparture
from tocsin_node.core.movement import Move
from tocsin_node.leader.loop import RETRY_MS, LeaderLoop
from tocsin_node.shards.moving.site import NoAnswer, Site

log = logging.getLogger(__name__)


def announcement(move: Move) -> BeginDeparture:
    return BeginDeparture(move.epoch, move.namespaces, move.target, move.force)


class Announcer(LeaderLoop):
    """Repeats the announcement until the source has applied it."""

    def __init__(self, site: Site) -> None:
        super().__init__("move announcer")
        self._site = site
        self._announced = 0  # an epoch
        self._logged = 0  # the epoch whose delay has been logged
        site.subscribe(self._on_entry)

    def _on_entry(self) -> None:
        if self._site.state.moves.history and self._pending() is not None:
            self._wake.set()

    def _pending(self) -> Move | None:
        move = self._site.state.moves.unfinished()
        return None if move is None or move.epoch == self._announced else move

    async def _pass(self) -> None:
        move = self._pending()
        if move is None:
            await self._wake.wait(None)
            return
        try:
            await self._site.execute(move.source, announcement(move))
        except NoAnswer as error:
            if self._logged != move.epoch:
                self._logged = move.epoch
                log.warning("move %d cannot start yet: %s; retrying", move.epoch, error)
            await asyncio.sleep(RETRY_MS / 1_000)
        else:
            self._announced = move.epoch
