"""Writes each chunk to two members, and reads a log by merging what all members hold.

Members call each other with the caller's token, and each checks it for itself. The member list
comes with that check, so it follows membership changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from tocsin._runlog import CHUNK_BYTES
from tocsin._transport.web import WebClient
from tocsin.errors import ApiError, NotAllowed, NotFound, Unavailable
from tocsin.v1.log_pb2 import LocateLogRequest, LocateLogResponse
from tocsin_node.clock.clocks import HostClock
from tocsin_node.runlogs.store import Holding, Store

COPIES = 2
MEMBER_PATH = "/v1/logs/member/"
MEMBER_TIMEOUT_S = 3.0
MEMBER_CALLS_MAX = 32
RECHECK_S = 1.0  # how long a node's permission is reused
CHECKS_MAX = 512
UPLOAD_WAIT_S = 5.0  # for more output after an attempt has ended

Offset = Annotated[int, Meta(ge=0, le=2**53)]
Locate = Callable[[str, LocateLogRequest], Awaitable[LocateLogResponse]]


class Position(Struct):
    run: Annotated[str, Meta(min_length=1, max_length=1024)]
    fencing_token: Annotated[int, Meta(ge=1, le=2**63 - 1)]
    offset: Offset = 0


class Chunk(Position):
    data: Annotated[bytes, Meta(max_length=CHUNK_BYTES)] = b""
    last: bool = False
    failed: bool = False  # the attempt has ended without success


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
        self._clock = HostClock()
        self._ca = ca
        self._node_id = node_id
        self._store = store
        self._web = WebClient(MEMBER_TIMEOUT_S)
        # Not the default executor: members waiting for each other would leave no thread for files.
        self._threads = ThreadPoolExecutor(MEMBER_CALLS_MAX, thread_name_prefix="log-member")
        self._checks: OrderedDict[object, tuple[float, LocateLogResponse]] = OrderedDict()

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._web.close()

    async def admit(self, token: str) -> None:
        """Raises NotAllowed unless the token may read or write some log."""
        if token:
            await self._check(token, Position("", 0))

    async def append(self, token: str, chunk: Chunk) -> int:
        """Returns the number of copies made, which is at least one."""
        found = await self._check(token, chunk)
        members = ranked(found.key, found.stores)
        members.sort(key=lambda member: self._web.failed_recently(found.stores[member]))
        copies, problems = 0, []
        while members and copies < COPIES:
            asked, members = members[: COPIES - copies], members[COPIES - copies :]
            calls = (self._ask(found, member, self.put, token, chunk) for member in asked)
            for result in await asyncio.gather(*calls, return_exceptions=True):
                if isinstance(result, Unavailable):
                    problems.append(result.message)
                elif isinstance(result, BaseException):
                    raise result
                else:
                    copies += 1
        if not copies:
            raise Unavailable(f"no member can store the log: {'; '.join(problems)}")
        return copies

    async def read(self, token: str, at: Position) -> Page:
        found = await self._check(token, at)
        running = not found.HasField("ended_duration")
        if found.excerpt_is_whole:
            return Page(len(found.excerpt), running, True, found.excerpt[at.offset :])
        avoided = [name for name, url in found.stores.items() if self._web.failed_recently(url)]
        held = await self._holdings(found, set(found.stores) - set(avoided), token, at)
        page = await self._merge(found, held, token, at)
        if page.missing or page.excerpt or page.cut_off:
            # Before reporting a loss, ask everyone: a chunk may have arrived between two answers.
            held = await self._holdings(found, found.stores, token, at)
            page = await self._merge(found, held, token, at)
        return page

    async def put(self, token: str, chunk: Chunk) -> None:
        """Stores a chunk on this member."""
        found = await self._check(token, chunk)
        await asyncio.to_thread(
            self._own().append,
            found.key,
            found.principal,
            chunk.offset,
            chunk.data,
            last=chunk.last,
            job="/".join(found.run.split("/")[:2]),
            failed=chunk.failed,
        )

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

    async def _holdings(
        self, found: LocateLogResponse, members: Iterable[str], token: str, at: Position
    ) -> dict[str, Holding]:
        held = {}

        async def ask(member: str) -> None:
            with contextlib.suppress(ApiError):
                answer = await self._ask(found, member, self.holding, token, at)
                held[member] = msgspec.convert(answer, Holding)

        await asyncio.gather(*map(ask, members))
        return held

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
        url, path = found.stores[member], MEMBER_PATH + method.__name__
        body, ca = msgspec.to_builtins(request), self._ca()
        post = functools.partial(self._web.post, url, path, body, token=token, ca=ca)
        return await asyncio.get_running_loop().run_in_executor(self._threads, post)

    async def _check(self, token: str, at: Position) -> LocateLogResponse:
        """Asks a node whether the caller may write this chunk, or read at this position."""
        write, now = isinstance(at, Chunk), self._clock.elapsed_ms() / 1000
        key = (token, at.run, at.fencing_token, write)
        if key in self._checks and now < self._checks[key][0]:
            return self._checks[key][1]
        request = LocateLogRequest(
            run=at.run, fencing_token=at.fencing_token, write=write, stale_ok=True
        )
        found = await self.locate(token, request, confirm=False)
        self._checks[key] = now + RECHECK_S, found
        if len(self._checks) > CHECKS_MAX:
            self._checks.popitem(last=False)
        return found

    async def locate(
        self, token: str, request: LocateLogRequest, *, confirm: bool
    ) -> LocateLogResponse:
        """Asks any node, and then the leader if the answer may be due to lag.

        Args:
            confirm: also ask the leader whether the attempt is still running, or still the latest.
        """
        request.stale_ok, found = True, None
        with contextlib.suppress(NotFound, NotAllowed):
            found = await self._locate(token, request)
        request.stale_ok = False
        if found is None:
            return await self._locate(token, request)
        if confirm and not (request.fencing_token and found.HasField("ended_duration")):
            with contextlib.suppress(ApiError, TimeoutError):
                async with asyncio.timeout(RECHECK_S):
                    return await self._locate(token, request)
        return found
