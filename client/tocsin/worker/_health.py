"""Answers a worker's `/livez` and `/readyz` probes over HTTP.

The server has its own thread, so it answers while a handler blocks the worker's event loop. Every
response is a fixed text: none reveals a job, a queue or an address.
"""

import contextlib
import errno
import logging
import re
import threading
from collections.abc import Callable, Iterator, Sequence
lazy import asyncio
lazy import socket
lazy from http import HTTPStatus

from tocsin.errors import ConfigError
lazy from tocsin.worker._link._shards import ShardSessions

TICK_S = 1.0
# An event loop counts as blocked after this many ticks. Counting ticks instead of reading a clock
# leaves out a pause of the whole process.
BLOCKED_TICKS = 30
CONNECTIONS_MAX = 64  # at this many, a new connection closes the oldest
REQUEST_BYTES_MAX = 8192
REQUEST_S = 5.0

log = logging.getLogger("tocsin.worker")

_ADDRESS = re.compile(r"(?:([\w.-]{1,253}):|\[([\da-fA-F:.]{2,45})\]:)?(\d{1,5})", re.ASCII)

# Returns the sessions and slots of each worker. A worker that is not serving has no sessions.
type Watched = Callable[[], Sequence[tuple[ShardSessions | None, int]]]


def address(value: int | str) -> tuple[str, int]:
    """Parses `[ADDRESS:]PORT`, or raises ValueError."""
    match = _ADDRESS.fullmatch(str(value))
    if match is None or not 1 <= int(match[3]) <= 65535:
        raise ValueError("expected [ADDRESS:]PORT, such as 8080, 0.0.0.0:8080 or [::]:8080")
    return match[1] or match[2] or "127.0.0.1", int(match[3])


@contextlib.contextmanager
def serving(
    where: tuple[str, int] | None, watched: Watched, *, waits: bool = False
) -> Iterator[None]:
    """Answers probes about the running event loop and `watched`, unless `where` is None.

    With `waits`, a port that is in use is opened once it is free.
    """
    if where is None:
        yield
        return
    listener = None
    try:
        listener = _listen(where)
    except (OSError, ValueError, TypeError) as error:
        if not waits or getattr(error, "errno", None) != errno.EADDRINUSE:
            raise ConfigError(f"cannot listen on the health port: {error}") from None
        log.warning("the health port %d is in use; this worker opens it once it is free", where[1])
    probes = _Probes(asyncio.get_running_loop(), watched)
    loop, stop = asyncio.new_event_loop(), asyncio.Event()

    def main() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(probes.serve(where, listener, stop))

    thread = threading.Thread(target=main, name="tocsin-health", daemon=True)
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()


def _listen(where: tuple[str, int]) -> socket.socket:
    family = socket.AF_INET6 if ":" in where[0] else socket.AF_INET
    return socket.create_server(where, family=family, dualstack_ipv6=where[0] == "::")


class _Probes:
    def __init__(self, handlers_loop: asyncio.AbstractEventLoop, watched: Watched) -> None:
        self._handlers_loop = handlers_loop
        self._watched = watched
        self._unanswered = 0  # ticks since the handlers' loop last ran a callback
        self._silent: dict[ShardSessions, int] = {}  # the same for each worker's sessions
        self._connections: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}  # oldest first

    async def serve(
        self, where: tuple[str, int], listener: socket.socket | None, stop: asyncio.Event
    ) -> None:
        while listener is None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), TICK_S)
                return
            with contextlib.suppress(OSError):
                listener = _listen(where)
        server = await asyncio.start_server(self._accept, sock=listener, limit=REQUEST_BYTES_MAX)
        while not stop.is_set():
            self._unanswered += 1
            self._handlers_loop.call_soon_threadsafe(setattr, self, "_unanswered", 0)
            for sessions in filter(None, [each for each, _ in self._watched()]):
                self._silent[sessions] = self._silent.get(sessions, 0) + 1
                sessions.soon(self._silent.pop, sessions, 0)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), TICK_S)
        server.close()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            self._close(next(iter(self._connections)))
        self._connections[writer] = task = asyncio.create_task(self._answer(reader, writer))
        task.add_done_callback(lambda _: self._close(writer))

    def _close(self, writer: asyncio.StreamWriter) -> None:
        self._connections.pop(writer, None)
        writer.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), REQUEST_S)
        except OSError, EOFError, asyncio.LimitOverrunError:
            return
        status, text = HTTPStatus.NOT_FOUND, "not found; use GET /livez or /readyz"
        if match := re.match(rb"(?:GET|HEAD) /(livez|readyz)/?[? ]", request):
            failure = self._why_dead() if match[1] == b"livez" else self._why_unready()
            status, text = HTTPStatus(503 if failure else 200), failure or "ok"
        body = "" if request.startswith(b"HEAD ") else f"{text}\n"
        writer.write(
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain\r\n"
            f"Content-Length: {len(text) + 1}\r\nConnection: close\r\n\r\n{body}".encode()
        )

    def _why_dead(self) -> str:
        if self._unanswered > BLOCKED_TICKS:
            return "the event loop is blocked"
        if any(each and self._silent.get(each, 0) > BLOCKED_TICKS for each, _ in self._watched()):
            return "the session is blocked"
        if any(each and each.stuck_count() >= slots for each, slots in self._watched()):
            return "all slots are stuck"
        return ""

    def _why_unready(self) -> str:
        workers = [sessions for sessions, _ in self._watched()]
        if any(each and each.is_draining for each in workers):
            return "draining"
        if not all(each and each.is_connected for each in workers):
            return "not connected"
        return self._why_dead()
