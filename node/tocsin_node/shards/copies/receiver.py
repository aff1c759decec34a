"""The loop of a shard's leader that looks for a newer copy until the home shard has answered.

It reads the copy itself, because home may take seconds to notice that a shard is back.
"""

import asyncio
import contextlib
import logging

from tocsin_node.admission import RequestError
from tocsin_node.core.command import CopyChecked
from tocsin_node.core.sharding import HOME
from tocsin_node.leader.loop import LeaderLoop
from tocsin_node.replica import Refused, Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.runtime.tasks import spawn
from tocsin_node.shards.copies.editions import capture, commands, difference
from tocsin_node.shards.copies.reading import read_edition, read_version
from tocsin_node.shards.procedures import Peers

ASK_TIMEOUT_S = 2.0
AGAIN_MS = 5_000  # while home does not answer
TRIES_MAX = 3  # home may be sending at the same time

log = logging.getLogger(__name__)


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
        self._is_current = False  # as of the last request to home

    async def checked(self, timeout_s: float) -> None:
        """Waits until this term's leader has looked for a newer copy."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._checked.wait()
        except TimeoutError:
            message = "this shard is still looking for newer access rules; retry"
            raise RequestError("LEADER_NOT_READY", message) from None

    async def refresh(self, timeout_s: float) -> bool:
        """Copies what home has committed; False if it does not answer. Callers share requests."""
        seen = self._asked_count
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(timeout_s, ASK_TIMEOUT_S)), self._asking:
                if self._asked_count == seen or not self._is_current:
                    self._asked_count, self._is_current = self._asked_count + 1, False
                    self._is_current = await self._take_from_home()
                return self._is_current
        return False

    def _on_start(self) -> None:
        self._term = self._replica.state.term

    def _on_stop(self) -> None:
        self._checked.clear()

    async def _pass(self) -> None:
        survey = spawn(self._newest_sibling(), "asking other shards for their copies")
        try:
            is_current = await self._take_from_home()
            if not is_current:
                await self._take(*await survey)
        finally:
            survey.cancel()
        if not self._checked.is_set():
            if not is_current:
                log.warning("the home shard does not answer; using the newest access rules found")
            await self._replica.execute(CopyChecked(self._term), reserved=True)
            self._checked.set()
        await self._wake.wait(None if is_current else AGAIN_MS)

    async def _take_from_home(self) -> bool:
        version = await self._version_of(HOME)
        return version > 0 and await self._take(version, HOME)

    async def _newest_sibling(self) -> tuple[int, int]:
        """The version and id of the other shard with the newest copy."""
        sharding = self._replica.state.sharding
        siblings = [each.id for each in sharding.live() if each.id not in (HOME, sharding.shard_id)]
        versions = await asyncio.gather(*map(self._version_of, siblings))
        return max(zip(versions, siblings, strict=True), default=(0, HOME))

    async def _version_of(self, shard: int) -> int:
        """The version of a shard's copy; 0 if it does not answer."""
        try:
            return await read_version(self._peers, shard, ASK_TIMEOUT_S)
        except RequestError:
            return 0

    async def _take(self, version: int, shard: int) -> bool:
        """Brings this shard's copy to at least a version that another shard has reported."""
        for _ in range(TRIES_MAX):
            if self._replica.state.sharding.copied.version >= version:
                return True
            try:
                await self._copy(shard)
            except Refused:
                continue
            except RequestError as error:
                if error.reason != "STALE_PLAN":
                    log.warning("cannot read the shared state of shard %d: %s", shard, error)
                    break
        return self._replica.state.sharding.copied.version >= version

    async def _copy(self, shard: int) -> None:
        theirs = await read_edition(self._peers, shard)
        state = self._replica.state
        copied, own = state.sharding.copied, capture(state)
        if copied.version < theirs.copied.version:
            batches = await difference(own, theirs.tables, TimeSlice(self._replica.clock))
            for command in commands(batches, revision=copied.revision, source=theirs.copied):
                await self._replica.execute(command, reserved=True)
