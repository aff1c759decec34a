"""Restores missing copies of this member's logs, and hands them over when it is removed.

A pass asks the other members what they hold of each local log, and sends them what is needed for
two copies. It never deletes, and a member cannot read another's output this way.

No user is behind these calls. Each web process therefore makes up a token when it starts. The
receiver checks it against the hash that the sender publishes at its member address, over TLS.
"""

import asyncio
import hmac
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from tocsin._runlog import HANDOVER_MAX_S
from tocsin._transport.credentials import new_token, token_hash
from tocsin.errors import ApiError, NotAllowed, Unavailable
from tocsin_node.clock.clocks import HostClock
from tocsin_node.runlogs.calls import Calls, Peers, Shared
from tocsin_node.runlogs.cluster import COPIES, ranked
from tocsin_node.runlogs.membership import Membership
from tocsin_node.runlogs.store import Copy, Holding, Key, Store

BYTES_PER_S = 8 * 1024**2
LOGS_PER_S = 500  # most logs per second that are compared with other members
HANDOVER_SPEEDUP = 4
BATCH = 100
TIMEOUT_S = 30.0  # a member that has just started first reads its folder
CHECK_EVERY_S = 10.0  # for members that have restarted or gone
PASS_EVERY_S = 3600.0
RETRY_S = 60.0  # after a pass in which a call failed
ABSENT_S = 600.0  # until then, a silent member is assumed to keep its copies
SETTLE_S = 2.0  # after a removal, for uploads that were already on their way here
HANDOVER_STALL_S = 30.0  # a handover gives up after this long without progress
IDENTITY_S = 1.0  # how long a member's published hash is reused

log = logging.getLogger(__name__)


class InventoryRequest(Struct):
    keys: Annotated[list[Key], Meta(max_length=BATCH)]


class Inventory(Struct):
    """A member's answer to an `InventoryRequest`."""

    held: dict[str, Holding]
    idle_s_max: float  # it has no room for logs that were last written longer ago


@dataclass
class Outcome:
    """What one pass did."""

    copied: int = 0  # logs
    stranded: int = 0  # logs that no other member holds or takes
    failed: bool = False  # a member did not answer, or did not store a copy
    has_unread: bool = False  # some logs of this member could not be read


class Repair:
    """One member's part in keeping two copies of each log."""

    def __init__(self, node_id: str, store: Store, ca: Callable[[], str]) -> None:
        self._node_id = node_id
        self._store = store
        self._is_secured = bool(ca())
        self._peers = Peers(ca, TIMEOUT_S)
        self._calls = Calls()
        self._identities: Shared[str] = Shared(self._calls)
        self.token = f"{node_id}/{new_token()}"
        self._clock = HostClock()
        self._membership = Membership()
        self._changed = asyncio.Event()
        self._former: dict[str, tuple[str, float]] = {}  # URL, and the end of its handover
        self._silent_since: dict[str, float] = {}
        self._next_step = 0.0

    def close(self) -> None:
        self._calls.close()
        self._peers.close()
        self._store.close()

    def follow(self, membership: Membership) -> None:
        for member, url in self._membership.stores.items():
            if member not in membership.stores:
                self._former[member] = url, self._now() + HANDOVER_MAX_S
        self._membership = membership
        self._changed.set()

    async def run(self) -> None:
        """Makes passes. Returns once this member has been removed and has handed over."""
        compared, due, losses = None, 0.0, 0
        while not self._membership.removed:
            self._changed.clear()
            if losses != self._store.losses:  # A new identity makes the others compare their logs.
                losses, self.token = self._store.losses, f"{self._node_id}/{new_token()}"
            if await asyncio.to_thread(self._store.count):
                members = await self._look_at_members()
                if members != compared or self._now() >= due:
                    outcome = await self.make_pass()
                    compared = members
                    due = self._now() + (RETRY_S if outcome.failed else PASS_EVERY_S)
                    if outcome.copied:
                        log.info("restored missing copies of %d run logs", outcome.copied)
            try:
                async with asyncio.timeout(CHECK_EVERY_S):
                    await self._changed.wait()
            except TimeoutError:
                continue
        await self._hand_over()

    async def make_pass(self) -> Outcome:
        outcome = Outcome(has_unread=await asyncio.to_thread(self._store.has_unlisted))
        keys = await asyncio.to_thread(self._store.newest_first)
        failed: set[str] = set()  # not asked again in this pass
        for first in range(0, len(keys), BATCH):
            batch = keys[first : first + BATCH]
            await self._pace(len(batch) / LOGS_PER_S)
            answers = await self._survey(batch, failed)
            held = await asyncio.to_thread(self._store.holdings, batch)
            for key in batch:
                if key in held:
                    await self._repair(key, held[key], answers, failed, outcome)
                elif await asyncio.to_thread(self._store.has, key):
                    outcome.has_unread = True
        outcome.failed = bool(failed)
        return outcome

    async def admit(self, token: str) -> None:
        """Raises NotAllowed unless the token is that of a member, or of one that hands over."""
        if not self._is_secured:
            return
        member = token.partition("/")[0]
        url, until = self._former.get(member, ("", 0.0))
        url = self._membership.stores.get(member) or (url if self._now() < until else "")
        if not url or not hmac.compare_digest(await self._identity(url), token_hash(token).hex()):
            raise NotAllowed("only members copy run logs", reason="PERMISSION_DENIED")

    def identity(self) -> str:
        """The hash of this process's token, which is public."""
        return token_hash(self.token).hex()

    async def inventory(self, survey: InventoryRequest) -> Inventory:
        self._require_member()
        held = await asyncio.to_thread(self._store.holdings, survey.keys)
        return Inventory(held, await asyncio.to_thread(self._store.idle_s_max))

    async def copy(self, copy: Copy) -> None:
        self._require_member()
        await asyncio.to_thread(self._store.fill, copy)

    def _require_member(self) -> None:
        if self._membership.removed:
            raise Unavailable(f"node {self._node_id} has been removed")

    async def _hand_over(self) -> None:
        await asyncio.sleep(SETTLE_S)
        count = await asyncio.to_thread(self._store.count)
        if not count and not await asyncio.to_thread(self._store.has_unlisted):
            return
        log.warning("handing over %d run logs; keep this node running until it exits", count)
        outcome, progressed = Outcome(), self._now()
        try:
            async with asyncio.timeout(HANDOVER_MAX_S):
                while True:
                    outcome = await self.make_pass()
                    if outcome.copied:
                        progressed = self._now()
                    is_stalled = self._now() - progressed >= HANDOVER_STALL_S
                    can_improve = outcome.has_unread or (outcome.failed and outcome.stranded)
                    if is_stalled or not can_improve:
                        break
                    await asyncio.sleep(SETTLE_S)
        except TimeoutError:
            log.warning("the handover of run logs did not end within %g s", HANDOVER_MAX_S)
            return
        if outcome.has_unread:
            log.warning("some run logs could not be read, and were not handed over")
        elif outcome.stranded:
            log.warning("no member took %d run logs; check their web ports", outcome.stranded)
        else:
            log.info("handed over all run logs")

    async def _repair(
        self, key: str, own: Holding, answers: dict[str, Inventory], failed: set[str], done: Outcome
    ) -> None:
        holders, targets = 0, []
        for member in ranked(key, answers):
            theirs = answers[member].held.get(key)
            if theirs is None:
                if (own.idle_s or 0.0) < answers[member].idle_s_max:
                    targets.append((member, Holding()))
            elif theirs.owner != own.owner:
                continue  # another worker's output, which must not be mixed with this
            elif self._store.gaps(own, theirs):
                targets.insert(0, (member, theirs))
            else:
                holders += 1
        needed, copies = COPIES - holders, 0
        if not self._membership.removed:
            needed -= 1 + sum(not self._is_absent(each) for each in failed & self._others().keys())
        for member, theirs in targets:
            if copies < needed and member not in failed:
                try:
                    if not await self._send(member, key, own, theirs):
                        done.has_unread = True
                        return
                    copies += 1
                except ApiError as error:
                    log.warning("cannot copy run logs to node %s: %s", member, error)
                    failed.add(member)
        done.copied += bool(copies)
        done.stranded += not (holders or copies)

    async def _send(self, member: str, key: str, own: Holding, theirs: Holding) -> bool:
        """Returns False if a part was unreadable, or was deleted meanwhile."""
        for offset, end in self._store.gaps(own, theirs):
            copy = Copy(key, own.owner, own.namespace, own.job, own.failed, own.idle_s or 0.0)
            copy.offset = offset
            while True:
                data = await asyncio.to_thread(self._store.read, key, copy.offset)
                copy.data = data[: end - copy.offset]
                if not copy.data and copy.offset < end:
                    return False
                copy.last = copy.offset + len(copy.data) == own.final_size
                await self._pace(len(copy.data) / BYTES_PER_S)
                await self._call(member, "copy", copy)
                copy.offset += len(copy.data)
                if copy.offset >= end:
                    break
        return True

    async def _survey(self, keys: list[str], failed: set[str]) -> dict[str, Inventory]:
        answers = {}

        async def ask(member: str) -> None:
            try:
                answer = await self._call(member, "inventory", InventoryRequest(keys))
                answers[member] = msgspec.convert(answer, Inventory)
            except ApiError as error:
                log.debug("node %s did not list its run logs: %s", member, error)
                self._silent_since.setdefault(member, self._now())
                failed.add(member)
            else:
                self._silent_since.pop(member, None)

        await asyncio.gather(*map(ask, self._others().keys() - failed))
        return answers

    async def _look_at_members(self) -> dict[str, str]:
        """A value for each other member, which changes whenever it may have lost or missed logs."""

        async def look(member: str, url: str) -> tuple[str, str]:
            try:
                return member, await self._identity(url)
            except ApiError:
                self._silent_since.setdefault(member, self._now())
                return member, "absent" if self._is_absent(member) else "silent"

        return dict(await asyncio.gather(*(look(*each) for each in self._others().items())))

    async def _identity(self, url: str) -> str:
        async def ask() -> str:
            return str(await self._peers.call(url, "identity", {}, ""))

        return await self._identities.get(url, IDENTITY_S, ask)

    async def _call(self, member: str, name: str, request: InventoryRequest | Copy) -> object:
        if (url := self._others().get(member)) is None:
            raise Unavailable(f"node {member} has been removed")
        return await self._peers.call(url, name, request, self.token if self._is_secured else "")

    async def _pace(self, cost_s: float) -> None:
        """Waits until earlier steps have used up their time, and books the time of the next."""
        await asyncio.sleep(max(0.0, self._next_step - self._now()))
        speed = HANDOVER_SPEEDUP if self._membership.removed else 1
        self._next_step = self._now() + cost_s / speed

    def _others(self) -> dict[str, str]:
        return {name: url for name, url in self._membership.stores.items() if name != self._node_id}

    def _is_absent(self, member: str) -> bool:
        return self._now() - self._silent_since.get(member, math.inf) >= ABSENT_S

    def _now(self) -> float:
        return self._clock.elapsed_ms() / 1000
