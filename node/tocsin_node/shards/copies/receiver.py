"""The loop of a shard's leader that looks for a newer copy until the home shard has answered."""

from __future__ import annotations

import asyncio
import contextlib
import logging

import msgspec

from tocsin_node.admission import RequestError
from tocsin_node.core.command import CopyChecked
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Refused, Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.runtime.tasks import spawn
from tocsin_node.shards.copies.editions import capture, commands, difference
from tocsin_node.shards.copies.reading import READ_COPY, PageRequest, read_edition
from tocsin_node.shards.procedures import Peers, Procedure

ASK_TIMEOUT_S = 2.0
AGAIN_MS = 5_000  # while home does not answer

log = logging.getLogger(__name__)


class RefreshRequest(msgspec.Struct, frozen=True):
    shard: int
    timeout_s: float


# Asks home whether the shard has applied everything that home had committed before the call.
REFRESH_COPY = Procedure("RefreshCopy", RefreshRequest, bool)


class Receiver(LeaderLoop):
    """Implements `RuleSource` of service/access/guard.py."""

    def __init__(self, replica: Replica, peers: Peers) -> None:
        super().__init__("checking the copy of shared state")
        self._replica = replica
        self._peers = peers
        self._term = 0
        self._checked = asyncio.Event()
        self._asking = asyncio.Lock()
        self._asked_count = 0
        self._answered = False

    async def checked(self, timeout_s: float) -> None:
        """Waits until this term's leader has looked for a newer copy."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._checked.wait()
        except TimeoutError:
            message = "this shard is still looking for newer access rules; retry"
            raise RequestError("LEADER_NOT_READY", message) from None

    async def refresh(self, timeout_s: float) -> bool:
        """Takes what home has committed; False if home does not answer. Callers share requests."""
        seen = self._asked_count
        with contextlib.suppress(TimeoutError, RequestError):
            async with asyncio.timeout(min(timeout_s, ASK_TIMEOUT_S)), self._asking:
                if self._asked_count == seen or not self._answered:
                    self._asked_count, self._answered = self._asked_count + 1, False
                    request = RefreshRequest(self._replica.config.shard_id, ASK_TIMEOUT_S)
                    self._answered = await self._peers.call(
                        0, REFRESH_COPY, request, timeout_s=ASK_TIMEOUT_S
                    )
                return self._answered
        return False

    def _on_start(self) -> None:
        self._term = self._replica.state.term

    def _on_stop(self) -> None:
        self._checked.clear()

    async def _pass(self) -> None:
        survey = spawn(self._newest_sibling(), "asking other shards for their copies")
        try:
            is_current = await self.refresh(ASK_TIMEOUT_S)
            if not is_current and (sibling := await survey) is not None:
                await self._take(sibling)
        finally:
            survey.cancel()
        if not self._checked.is_set():
            if not is_current:
                log.warning("the home shard does not answer; using the newest access rules found")
            await self._replica.execute(CopyChecked(self._term), reserved=True)
            self._checked.set()
        await self._wake.wait(None if is_current else AGAIN_MS)

    async def _newest_sibling(self) -> int | None:
        """The shard with the newest copy, if that is newer than this shard's."""
        sharding = self._replica.state.sharding

        async def version(shard: int) -> tuple[int, int]:
            with contextlib.suppress(RequestError):
                page = await self._peers.call(
                    shard, READ_COPY, PageRequest(-1), timeout_s=ASK_TIMEOUT_S
                )
                return page.copied.version, shard
            return 0, shard

        siblings = [each.id for each in sharding.live() if each.id not in (0, sharding.shard_id)]
        best, shard = max(await asyncio.gather(*map(version, siblings)), default=(0, 0))
        own = self._replica.state.sharding.copied
        return shard if best > own.version and best >= own.newest else None

    async def _take(self, sibling: int) -> None:
        try:
            theirs = await read_edition(self._peers, sibling)
            state = self._replica.state
            revision, own = state.sharding.copied.revision, capture(state)
            batches = await difference(own, theirs.tables, TimeSlice(self._replica.clock))
            for command in commands(batches, revision=revision, source=theirs.copied):
                await self._replica.execute(command, reserved=True)
        except (RequestError, Refused) as error:
            log.warning("cannot take the copy of shard %d: %s", sibling, error)
        else:
            log.info("took newer shared state from shard %d", sibling)
