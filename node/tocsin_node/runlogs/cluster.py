"""Writes each chunk to two members, and reads a log by merging what all members hold.

Members call each other with the caller's token, and each checks it for itself. The member list
comes with that check, so it follows membership changes. Chunks that come from a node, which has
checked them, are passed on with the member's own token.
"""

import asyncio
import contextlib
import hashlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from tocsin._runlog import BATCH_CHUNKS_MAX, CHUNK_BYTES, POLL_S, RELAY_CHUNKS_MAX
from tocsin.errors import ApiError, FailedPrecondition, NotAllowed, NotFound, Unavailable
from tocsin.v1.log_pb2 import LocateLogRequest, LocateLogResponse
from tocsin_node.runlogs.calls import Calls, Peers, Shared
from tocsin_node.runlogs.membership import Membership
from tocsin_node.runlogs.store import Append, Holding, Key, Offset, Store

COPIES = 2
PATIENCE_S = 0.25  # for a node or member, if another one can answer in its place
PUT_PATIENCE_S = 1.0
RECHECK_S = 1.0  # how long a node's permission is reused
UPLOAD_WAIT_S = 5.0  # for more output after an attempt has ended

Locate = Callable[..., Coroutine[Any, Any, LocateLogResponse]]  # as `Backend.call`


class Position(Struct):
    run: Annotated[str, Meta(min_length=1, max_length=1024)]
    fencing_token: Annotated[int, Meta(ge=1, le=2**63 - 1)]
    offset: Offset = 0
    waiting: bool = False  # for more output, so an answer that is one poll old will do


class Chunk(Position):
    data: Annotated[bytes, Meta(max_length=CHUNK_BYTES)] = b""
    last: bool = False
    failed: bool = False  # the attempt has ended without success


class Chunks(Struct):
    """Chunks of different logs of one shard."""

    chunks: Annotated[list[Chunk], Meta(min_length=1, max_length=BATCH_CHUNKS_MAX)]

    @property
    def run(self) -> str:
        """The run whose shard checks them all."""
        return self.chunks[0].run


_Job = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9._-]{1,128}/.{1,1024}\Z")]


class Checked(Struct):
    """Chunks of any workers, whose access a node has checked. Each has the fields of `Append`."""

    chunks: Annotated[
        list[tuple[Key, str, Offset, bytes, bool, _Job, bool]], Meta(max_length=RELAY_CHUNKS_MAX)
    ]


class Page(Struct):
    """What follows a position: output, a gap, or nothing yet. See `tocsin.LogChunk`."""

    size: int  # of the log so far
    running: bool
    done: bool = False  # nothing follows this page
    data: bytes = b""
    missing: int = 0
    excerpt: bool = False
    cut_off: bool = False


def ranked(key: str, members: Iterable[str]) -> list[str]:
    """Rendezvous hashing: a change of members leaves the order of the others as it was."""
    return sorted(members, key=lambda member: hashlib.sha256(f"{key}/{member}".encode()).digest())


def _row(found: LocateLogResponse, key: str, chunk: Chunk) -> Append:
    job = "/".join((found.run if key == found.key else chunk.run).split("/")[:2])
    return Append(key, found.principal, chunk.offset, chunk.data, chunk.last, job, chunk.failed)


class ClusterLogs:
    """The logs of a cluster, as one web process serves them.

    Args:
        locate: calls LocateLog with a token.
        ca: returns the cluster's current CA bundle; empty without TLS.
        node_id, store: this member's; None in a web process that belongs to no node.
    """

    def __init__(
        self, locate: Locate, ca: Callable[[], str], node_id: str | None, store: Store | None
    ) -> None:
        self._locate = locate
        self._node_id = node_id
        self._store = store
        self._stores: Mapping[str, str] = {}
        self._peers = Peers(ca)
        self._calls = Calls()
        self._checks: Shared[LocateLogResponse] = Shared(self._calls)
        self._polls: Shared[dict[str, Holding]] = Shared(self._calls)
        self._overdue: dict[str, asyncio.Task[Any]] = {}  # a call that was not awaited, by member

    def close(self) -> None:
        self._calls.close()
        self._peers.close()

    def follow(self, membership: Membership) -> None:
        self._stores = membership.stores

    async def admit(self, token: str) -> None:
        """Raises NotAllowed unless the token may read or write some log."""
        if token:
            await self._check(token, Position("", 0))

    async def append(self, token: str, chunk: Chunk) -> int:
        """Returns the number of copies made, which is at least one."""
        found = await self._check(token, chunk)
        members = self._members_for(found.stores, found.key)
        copies, problems = 0, []
        asked: dict[asyncio.Task[object], str] = {}
        while copies < COPIES:
            while members and copies + len(asked) < COPIES:
                member = members.pop(0)
                asked[self._calls.start(self._ask(found, member, self.put, token, chunk))] = member
            if not asked:
                break
            # With one copy made, a slow member is replaced if another can take its place.
            patience_s = PUT_PATIENCE_S if copies and members else None
            done, _ = await asyncio.wait(
                asked, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                task, member = asked.popitem()
                self._overdue[member] = task
            for task in done:
                del asked[task]
                try:
                    task.result()
                    copies += 1
                except Unavailable as error:
                    problems.append(error.message)
        if not copies:
            raise Unavailable(f"no member can store the log: {'; '.join(problems)}")
        return copies

    async def append_many(self, token: str, batch: Chunks) -> list[bool]:
        """Stores small chunks with one call to each member. Returns which ones got all copies.

        The caller passes the others to `append`, which tries other members and explains a refusal.
        """
        found, keys = await self._check_many(token, batch)

        async def put(member: str, places: list[int]) -> Any:
            chunks = [batch.chunks[at] for at in places]
            if member == self._node_id:
                return await self._store_many(found, [keys[at] for at in places], chunks)
            return await self._peers.call(found.stores[member], "put-many", Chunks(chunks), token)

        return await self._spread(found.stores, keys, put)

    async def relay(self, member_token: str, batch: Checked) -> list[bool]:
        """As `append_many`, for chunks from this member's node."""
        stores = self._stores

        async def put(member: str, places: list[int]) -> Any:
            part = Checked([batch.chunks[at] for at in places])
            if member == self._node_id:
                return await self.put_checked(part)
            return await self._peers.call(stores[member], "put-checked", part, member_token)

        return await self._spread(stores, [chunk[0] for chunk in batch.chunks], put)

    async def _spread(
        self,
        stores: Mapping[str, str],
        keys: list[str],
        put: Callable[[str, list[int]], Awaitable[list[bool]]],
    ) -> list[bool]:
        """Calls `put` with each member's places in `keys`. Replaces a failed or slow member."""
        unasked = [self._members_for(stores, key) if key else [] for key in keys]
        missing = [max(1, min(COPIES, len(stores)))] * len(keys)

        async def ask(member: str, places: list[int]) -> None:
            for at, is_stored in zip(places, await put(member, places), strict=False):
                missing[at] -= is_stored
                if not is_stored:  # The log may be another principal's, so make no more copies.
                    unasked[at].clear()

        while True:
            shares: dict[str, list[int]] = defaultdict(list)
            for at, members in enumerate(unasked):
                for _ in range(min(missing[at], len(members))):
                    shares[members.pop(0)].append(at)
            if not shares:
                return [count <= 0 for count in missing]
            asked = {self._calls.start(ask(member, own)): member for member, own in shares.items()}
            # As in `append`, a member is slow only compared with one that has answered.
            if len(asked) > 1 or len(stores) == 1:
                await asyncio.wait(asked, return_when=asyncio.FIRST_COMPLETED)
            _, slow = await asyncio.wait(asked, timeout=PUT_PATIENCE_S)
            self._overdue |= {asked[task]: task for task in slow}

    async def read(self, token: str, at: Position) -> Page:
        found = await self._check(token, at)
        running = not found.HasField("ended_duration")
        if found.excerpt_is_whole:
            return Page(len(found.excerpt), running, True, found.excerpt[at.offset :])
        if at.waiting:
            held = await self._polls.get(found.key, POLL_S, lambda: self._poll(found, token, at))
        else:
            held = await self._poll(found, token, at)
        page = await self._merge(found, held, token, at)
        if page.missing or page.excerpt or page.cut_off:
            # Before reporting a loss, ask everyone: a chunk may have arrived between two answers.
            held = {}
            await asyncio.gather(*(self._note(held, found, m, token, at) for m in found.stores))
            page = await self._merge(found, held, token, at)
        return page

    async def put(self, token: str, chunk: Chunk) -> None:
        """Stores a chunk on this member."""
        found = await self._check(token, chunk)
        await asyncio.to_thread(self._own().append, **_row(found, found.key, chunk)._asdict())

    async def put_many(self, token: str, batch: Chunks) -> list[bool]:
        """Stores chunks on this member, and returns which ones it took."""
        return await self._store_many(*await self._check_many(token, batch), batch.chunks)

    async def _store_many(
        self, found: LocateLogResponse, keys: list[str], chunks: list[Chunk]
    ) -> list[bool]:
        rows = [_row(found, key, chunk) for key, chunk in zip(keys, chunks, strict=True) if key]
        stored = iter(await self.put_checked(Checked([*rows])))
        return [bool(key) and next(stored) for key in keys]

    async def put_checked(self, batch: Checked) -> list[bool]:
        """As `put_many`. Raises Unavailable if the disk takes nothing."""
        rows = [Append(*each) for each in batch.chunks]
        errors = await asyncio.to_thread(self._own().append_many, rows)
        if errors and all(isinstance(error, Unavailable) for error in errors):
            raise Unavailable(str(errors[0]))
        return [error is None for error in errors]

    async def holding(self, token: str, at: Position) -> Holding:
        """What this member has of a log."""
        found = await self._check(token, at)
        return await asyncio.to_thread(self._own().holding, found.key)

    async def get(self, token: str, at: Position) -> bytes:
        """Reads a chunk from this member."""
        found = await self._check(token, at)
        return await asyncio.to_thread(self._own().read, found.key, at.offset)

    def _own(self) -> Store:
        if self._store is None:
            raise Unavailable("this web process stores no logs")
        return self._store

    def _members_for(self, stores: Mapping[str, str], key: str) -> list[str]:
        """The members in the order in which they are asked to store a log."""
        return sorted(ranked(key, stores), key=lambda member: self._is_suspect(stores, member))

    def _is_suspect(self, stores: Mapping[str, str], member: str) -> bool:
        if member in self._overdue and not self._overdue[member].done():
            return True
        return self._peers.web.failed_recently(stores[member])

    async def _poll(self, found: LocateLogResponse, token: str, at: Position) -> dict[str, Holding]:
        """What the members hold. One member is not waited for, as each chunk has another copy."""
        held: dict[str, Holding] = {}
        members = [m for m in found.stores if not self._peers.web.failed_recently(found.stores[m])]
        trusted = [member for member in members if not self._is_suspect(found.stores, member)]
        if trusted and len(found.stores) - len(trusted) < COPIES:
            members = trusted
        asked = {self._calls.start(self._note(held, found, m, token, at)): m for m in members}
        while asked:
            done, _ = await asyncio.wait(asked, timeout=PATIENCE_S)
            for task in done:
                del asked[task]
                task.result()
            is_complete = any(each.final_size is not None for each in held.values())
            if is_complete or (held and len(found.stores) - len(held) < COPIES):
                break
        self._overdue |= {member: task for task, member in asked.items()}
        return dict(held)

    async def _note(
        self,
        held: dict[str, Holding],
        found: LocateLogResponse,
        member: str,
        token: str,
        at: Position,
    ) -> None:
        """Adds a member's holding, unless it does not answer."""
        with contextlib.suppress(ApiError):
            answer = await self._ask(found, member, self.holding, token, at)
            held[member] = msgspec.convert(answer, Holding)

    async def _merge(
        self, found: LocateLogResponse, held: dict[str, Holding], token: str, at: Position
    ) -> Page:
        is_complete = any(each.final_size is not None for each in held.values())
        size = max((each.final_size or each.end for each in held.values()), default=0)
        page = Page(size, running=not (is_complete or found.HasField("ended_duration")))
        for member in sorted(held, key=lambda member: member != self._node_id):
            if not page.data and any(a <= at.offset < b for a, b in held[member].segments):
                with contextlib.suppress(ApiError):
                    answer = await self._ask(found, member, self.get, token, at)
                    page.data = msgspec.convert(answer, bytes)
        if not page.data and at.offset < size:
            starts = (a for each in held.values() for a, _ in each.segments if a > at.offset)
            page.missing = min(starts, default=size) - at.offset
        if is_complete:
            page.done = at.offset + len(page.data) + page.missing >= size
        elif not page.running and at.offset >= size:
            idle = [abs(each.idle_s) for each in held.values() if each.idle_s is not None]
            ended_s = found.ended_duration.ToMilliseconds() / 1000
            page.done = not found.stores or min([ended_s, *idle]) >= UPLOAD_WAIT_S
            if page.done and at.offset:
                page.cut_off = True
            elif page.done:
                page.data, page.excerpt = found.excerpt, True
        return page

    async def _ask(
        self,
        found: LocateLogResponse,
        member: str,
        method: Callable[[str, Any], Awaitable[object]],
        token: str,
        request: Position,
    ) -> object:
        """Calls `put`, `holding` or `get` on a member."""
        if member == self._node_id:
            return await method(token, request)
        return await self._peers.call(found.stores[member], method.__name__, request, token)

    async def _check(self, token: str, at: Position) -> LocateLogResponse:
        """Asks a node whether the caller may write this chunk, or read at this position."""
        write = isinstance(at, Chunk)

        async def ask() -> LocateLogResponse:
            request = LocateLogRequest(run=at.run, fencing_token=at.fencing_token, write=write)
            return await self.locate(token, request, confirm=False)

        return await self._checks.get((token, at.run, at.fencing_token, write), RECHECK_S, ask)

    async def _check_many(self, token: str, batch: Chunks) -> tuple[LocateLogResponse, list[str]]:
        """Also returns each chunk's key, or "" if the caller may not write it."""
        first, *others = batch.chunks
        request = LocateLogRequest(run=first.run, fencing_token=first.fencing_token, write=True)
        for each in others:
            request.others.add(run=each.run, fencing_token=each.fencing_token)
        found = await self.locate(token, request, confirm=False)
        return found, [found.key, *found.other_keys]

    async def _locate_anywhere(self, token: str, request: LocateLogRequest) -> LocateLogResponse:
        """Asks a follower, and this process's own node if the follower is slow."""
        stale = LocateLogRequest(stale_ok=True)
        stale.MergeFrom(request)
        follower = self._calls.start(self._locate(token, stale))
        await asyncio.wait([follower], timeout=PATIENCE_S)
        if not follower.done() and self._node_id:
            own = self._calls.start(self._locate(token, stale, node=self._node_id))
            await asyncio.wait([follower, own], return_when=asyncio.FIRST_COMPLETED)
            if own.done() and not own.exception():
                return own.result()
        return await follower

    async def locate(
        self, token: str, request: LocateLogRequest, *, confirm: bool
    ) -> LocateLogResponse:
        """Asks any node, and then the leader if the answer may be due to lag.

        Args:
            confirm: also ask the leader whether the attempt is still running, or still the latest.
        """
        found = None
        with contextlib.suppress(NotFound, NotAllowed, FailedPrecondition):
            found = await self._locate_anywhere(token, request)
        if found is None:
            return await self._locate(token, request)
        if confirm and not (request.fencing_token and found.HasField("ended_duration")):
            with contextlib.suppress(ApiError, TimeoutError):
                async with asyncio.timeout(RECHECK_S):
                    return await self._locate(token, request)
        return found
