"""The HTTP endpoints of run logs: one for browsers and curl, and JSON calls for Tocsin itself."""

import asyncio
import codecs
import contextlib
import functools
import hmac
import logging
import math
import re
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from tocsin._display import Renderer
from tocsin._log_chunk import LogChunk
from tocsin._runlog import (
    APPEND_MANY_PATH,
    APPEND_PATH,
    CHUNK_BYTES,
    IDENTITY_PATH,
    POLL_S,
    READ_PATH,
    RELAY_PATH,
    relay_token,
)
from tocsin.errors import NotAllowed, Overloaded, Unavailable
from tocsin.v1.log_pb2 import LocateLogRequest, LocateLogResponse
from tocsin_node import disk_space
from tocsin_node.archive import reading, records
from tocsin_node.archive.database import Database
from tocsin_node.config import Config
from tocsin_node.core import shares
from tocsin_node.core.model import namespace_of
from tocsin_node.runlogs.calls import MEMBER_PATH
from tocsin_node.runlogs.cluster import Checked, Chunk, Chunks, ClusterLogs, Position
from tocsin_node.runlogs.repair import InventoryRequest, Repair
from tocsin_node.runlogs.store import Copy, Limits, Offset, Store
from tocsin_node.runtime.tasks import keep_running
from tocsin_node.runtime.turns import Turns
from tocsin_node.web import events, guards
from tocsin_node.web.sessions import token_of
from tocsin_node.web.settings import Settings

PATH = "/v1/logs"
EXPIRE_EVERY_S = 600.0
CALLS_MAX = 16  # per endpoint that carries chunks, which bounds their memory
BODY_TIMEOUT_S = 10.0
FOLLOWERS_MAX = 2_000  # 125 % of this and of the watches still leaves connections for requests

log = logging.getLogger(__name__)


class Query(msgspec.Struct, forbid_unknown_fields=True):
    run: Annotated[str, Meta(min_length=1, max_length=1024, description="The run's name.")]
    attempt: Annotated[int, Meta(ge=0, le=2**31 - 1, description="0 for the latest.")] = 0
    fencing_token: Annotated[int, Meta(ge=0, le=2**63 - 1, description="Of the attempt.")] = 0
    offset: Annotated[Offset, Meta(description="Skip this many bytes.")] = 0
    tail: Annotated[Offset, Meta(description="Start this many bytes before the end.")] = 0
    follow: Annotated[bool, Meta(description="Continue until the attempt ends.")] = False
    download: Annotated[bool, Meta(description="Have a browser save the log.")] = False
    render: Annotated[bool, Meta(description="Drop colours and write out control codes.")] = False
    format: Literal["text", "events"] = "text"


class Followers:
    """Shares the open log responses between namespaces. Each holds a connection."""

    def __init__(self) -> None:
        self._limit = shares.LocalLimit(shares.LOG_FOLLOWERS, FOLLOWERS_MAX)
        self._warned = False

    def alarm(self) -> str:
        """The alarm's text; empty unless the limit is reached."""
        return self._limit.alarm() if self._limit.is_full else ""

    async def count(
        self, found: LocateLogResponse, parts: AsyncGenerator[bytes]
    ) -> AsyncGenerator[bytes]:
        """Passes a response through, or raises Overloaded in place of its first part."""
        limit, namespace = self._limit, namespace_of(found.run)
        if problem := limit.refusal(namespace, 1, found.max_log_followers):
            if limit.is_full and not self._warned:
                self._warned = True
                log.warning("%s", limit.alarm())
            raise Overloaded(problem, reason="OVERLOADED", metadata={"limit": limit.resource.name})
        limit.held.add(namespace, 1)
        try:
            async with contextlib.aclosing(parts):
                async for part in parts:
                    yield part
        finally:
            limit.held.add(namespace, -1)
            self._warned &= 2 * limit.held.total > limit.limit


@contextlib.asynccontextmanager
async def running(app: Starlette) -> AsyncIterator[None]:
    """Provides `app.state.logs`, and deletes expired logs and repairs copies meanwhile."""
    settings: Settings = app.state.settings
    state, store = app.state, None

    def ca() -> str:
        return settings.ca().decode() if settings.ca else ""

    with contextlib.ExitStack() as cleanup:
        state.log_repair = None
        if config := settings.config:
            folder = config.node_data_dir(settings.node_id) / "logs"
            kept = config.run_logs
            limits = Limits(
                total_bytes=kept.size_bytes, logs=kept.count, age_s=kept.retention_ms / 1_000
            )
            store = own = Store(folder, config.raft.disk_min_free_bytes, limits)
            state.log_repair = repair = Repair(settings.node_id, own, ca)
            cleanup.callback(repair.close)
            upkeep = functools.partial(_keep_limits, own, config, settings.node_id)
            cleanup.callback(keep_running(upkeep, "deleting old run logs").cancel)
            cleanup.callback(keep_running(lambda: _repair(app), "repairing run logs").cancel)
        state.log_slots = defaultdict(lambda: Turns(CALLS_MAX))
        state.logs = ClusterLogs(state.backend.call, ca, settings.node_id or None, store)
        cleanup.callback(state.logs.close)
        state.node_link.listen(state.logs.follow)
        if state.log_repair:
            state.node_link.listen(state.log_repair.follow)
        yield


async def _repair(app: Starlette) -> None:
    await app.state.log_repair.run()
    app.state.node_link.on_handed_over()


async def _keep_limits(store: Store, config: Config, node_id: str) -> None:
    of_bytes, of_inodes = disk_space.Shrinking(), disk_space.Shrinking()

    def fit() -> None:
        with contextlib.suppress(OSError):  # A full disk must not prevent the rest.
            disk_space.publish_logs_size(config, node_id, store.size_bytes())
        room = disk_space.logs_room(config, node_id, of_bytes)
        inodes = disk_space.logs_inodes(config, node_id, store.inodes(), of_inodes)
        store.fit(room.limit_bytes, room.raft_bytes, inodes)

    def expire() -> None:
        store.expire()
        if config.archive.enabled and store.count():
            with contextlib.closing(Database(config.archive_dir(node_id))) as file:
                file.run(lambda _: store.forget(reading.swept_jobs(file)))

    while True:
        try:
            await asyncio.to_thread(expire)
        except (OSError, records.Unavailable) as error:
            log.warning("cannot delete expired run logs: %s", error)
        for _ in range(math.ceil(EXPIRE_EVERY_S / disk_space.MEASURE_EVERY_S)):
            with contextlib.suppress(OSError):  # The node reports a failing disk.
                await asyncio.to_thread(fit)
            await asyncio.sleep(disk_space.MEASURE_EVERY_S)


async def _read(request: Request) -> Response:
    logs: ClusterLogs = request.app.state.logs
    token = token_of(request)
    try:
        query = msgspec.convert(dict(request.query_params), Query, strict=False)
    except msgspec.ValidationError as error:
        raise HTTPException(400, f"invalid query: {error}") from None
    wanted = LocateLogRequest(
        run=query.run, attempt=query.attempt, fencing_token=query.fencing_token
    )
    found = await logs.locate(token, wanted, confirm=True)
    at = Position(found.run, found.fencing_token, query.offset)
    if (resumed := events.last_position(request)) is not None:
        at.offset = resumed
    elif query.tail:
        at.offset = max(at.offset, (await logs.read(token, at)).size - query.tail)
    chunks = _chunks(logs, token, at, query.follow or found.HasField("ended_duration"))
    followers: Followers = request.app.state.log_followers
    if query.format == "events":
        return await events.stream(followers.count(found, _events(chunks, query.render)))
    file = re.sub(r"[^A-Za-z0-9._-]", "_", f"{found.run}.{found.attempt}.log")
    headers = {"Content-Disposition": f'attachment; filename="{file}"'} if query.download else {}
    raw = (bytes(chunk) async for chunk in chunks)
    parts = followers.count(found, _rendered(raw) if query.render else raw)
    return await events.stream(parts, "text/plain", headers)


async def _chunks(
    logs: ClusterLogs, token: str, at: Position, follow: bool
) -> AsyncIterator[LogChunk]:
    """Yields an empty chunk for each poll that finds nothing."""
    first_size = None
    while True:
        page = await logs.read(token, at)
        first_size = page.size if first_size is None else first_size
        yield LogChunk(at.offset, page.data, page.missing, page.excerpt, page.cut_off)
        at.offset += len(page.data) + page.missing
        if page.done or (page.running and not follow and at.offset >= first_size):
            return
        at.waiting = at.offset >= page.size
        if at.waiting:
            await asyncio.sleep(POLL_S)


async def _rendered(parts: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
    decoder, renderer = codecs.getincrementaldecoder("utf-8")("replace"), Renderer()
    async for part in parts:
        yield renderer.feed(decoder.decode(part)).encode()
    yield renderer.feed(decoder.decode(b"", final=True), final=True).encode()


async def _events(chunks: AsyncIterator[LogChunk], render: bool) -> AsyncGenerator[bytes]:
    """Encodes chunks as events that end at whole characters, so that resuming splits none."""
    held, end, chunk = b"", 0, LogChunk(0)
    renderer = Renderer() if render else None
    async for chunk in chunks:
        data, end = held + chunk.data, chunk.offset + len(chunk.data)
        text, used = codecs.utf_8_decode(data, "replace", bool(chunk.missing))
        held = data[used:]
        text = renderer.feed(text, final=bool(chunk.missing)) if renderer else text
        yield _output(end - len(data), used, text) if used or text else b":\n\n"
        if chunk.missing:
            gap = {"offset": end, "size": chunk.missing}
            yield events.event(gap, name="gap", position=end + chunk.missing)
    text = held.decode(errors="replace")
    if text := renderer.feed(text, final=True) if renderer else text:
        yield _output(end - len(held), len(held), text)
    yield events.event({"excerpt": chunk.excerpt, "cutOff": chunk.cut_off}, name="end")


def _output(offset: int, size: int, text: str) -> bytes:
    data = {"offset": offset, "size": size, "text": text}
    return events.event(data, name="output", position=offset + size)


def _call(
    path: str,
    kind: type[Position | Chunks],
    method: Callable[[ClusterLogs, str, Any], Awaitable[object]],
) -> Route:
    async def endpoint(request: Request) -> Response:
        token, state = token_of(request), request.app.state
        await state.logs.admit(token)  # first, so that strangers cannot occupy the slots
        shards = state.backend.shards
        async with state.log_slots[path].slot(token):
            argument = await _argument(request, kind)
            if not shards.is_sharded:
                return _json(await method(state.logs, token, argument))
        # Calls that wait for a frozen shard must not hold the slots of the others.
        group = shards.group(LocateLogRequest(run=argument.run))
        async with state.log_slots[path, group].slot(token):
            return _json(await method(state.logs, token, argument))

    return Route(path, endpoint, methods=["POST"])


def _repair_call(
    name: str, kind: type, method: Callable[[Repair, Any], Awaitable[object]]
) -> Route:
    async def endpoint(request: Request) -> Response:
        repair = _own_repair(request)
        await repair.admit(token_of(request))
        return _json(await method(repair, await _argument(request, kind)))

    return Route(MEMBER_PATH + name, endpoint, methods=["POST"])


async def _relay(request: Request) -> Response:
    state, repair = request.app.state, _own_repair(request)
    own = state.settings.certificates
    if own and not hmac.compare_digest(token_of(request), relay_token(own.current.pem.key)):
        raise NotAllowed("only this node relays run logs", reason="PERMISSION_DENIED")
    token = repair.token if own else ""
    return _json(await state.logs.relay(token, await _argument(request, Checked)))


async def _put_checked(request: Request) -> Response:
    await _own_repair(request).admit(token_of(request))
    return _json(await request.app.state.logs.put_checked(await _argument(request, Checked)))


async def _identity(request: Request) -> Response:
    return _json(_own_repair(request).identity())


def _own_repair(request: Request) -> Repair:
    repair: Repair | None = request.app.state.log_repair
    if repair is None:
        raise Unavailable("this web process stores no logs")
    return repair


async def _argument(request: Request, kind: type) -> Any:
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            body = await guards.read_body(request, 2 * CHUNK_BYTES)
        return msgspec.json.decode(body, type=kind)
    except TimeoutError:
        raise HTTPException(408, "the request body did not arrive in time") from None
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise HTTPException(400, f"invalid request: {error}") from None


def _json(result: object) -> Response:
    return Response(msgspec.json.encode(result), media_type="application/json")


ROUTES = [
    Route(PATH, _read),
    _call(APPEND_PATH, Chunk, ClusterLogs.append),
    _call(APPEND_MANY_PATH, Chunks, ClusterLogs.append_many),
    _call(READ_PATH, Position, ClusterLogs.read),
    _call(MEMBER_PATH + "put", Chunk, ClusterLogs.put),
    _call(MEMBER_PATH + "put-many", Chunks, ClusterLogs.put_many),
    _call(MEMBER_PATH + "holding", Position, ClusterLogs.holding),
    _call(MEMBER_PATH + "get", Position, ClusterLogs.get),
    Route(RELAY_PATH, _relay, methods=["POST"]),
    Route(MEMBER_PATH + "put-checked", _put_checked, methods=["POST"]),
    Route(IDENTITY_PATH, _identity, methods=["POST"]),
    _repair_call("inventory", InventoryRequest, Repair.inventory),
    _repair_call("copy", Copy, Repair.copy),
]
