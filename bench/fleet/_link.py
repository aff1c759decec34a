"""A minimal gRPC connection over TLS, cheap enough that one core drives thousands.

It does not decode HPACK. It disables header tables and asks for raw binary metadata, so an error's
details appear as plain bytes in the trailers. Its frames are too small to need flow control.
"""

import asyncio
import random
import socket
import ssl
import struct
from collections import Counter
from collections.abc import Callable

DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = 4
CANCEL = (8).to_bytes(4)
CONNECT_WITHIN_S = 2.0
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.2, 2.0
PING_TIMEOUT_S = 3.0

counts: Counter[str] = Counter()  # of everything that this process has done

# The only peers are the benchmark's own nodes, and checking them would cost more than they spend.
_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_TLS.check_hostname, _TLS.verify_mode = False, ssl.CERT_NONE
_TLS.set_alpn_protocols(["h2"])
_TLS.set_ecdh_curve("prime256v1")  # the default can be a curve that costs both sides much more
_HEAD = struct.Struct(">IBI")
_one_per_turn = asyncio.Lock()


async def spare_time() -> None:
    """Delays a dial or search only while this process is short of CPU.

    Real workers have their own machines. If these delayed each other's frames, they would time out
    whatever the nodes did.
    """
    async with _one_per_turn:
        await asyncio.sleep(0)


def _frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return _HEAD.pack(len(body) << 8 | kind, flags, stream) + body


def _data(stream: int, message: bytes, flags: int = 0) -> bytes:
    return _frame(DATA, flags, stream, len(message).to_bytes(5) + message)


_PREFACE = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    + _frame(SETTINGS, 0, 0, struct.pack(">HIHIHI", 1, 0, 4, 2**30, 0xFE03, 1))
    + _frame(WINDOW, 0, 0, (2**30).to_bytes(4))
)


def headers(method: str, token: str, *more: tuple[str, str]) -> bytes:
    fields = (
        (":method", "POST"),
        (":scheme", "https"),
        (":path", f"/tocsin.v1.{method}"),
        (":authority", "node.tocsin.invalid"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("authorization", f"Bearer {token}"),
        *more,
    )
    return "".join(f"\0{len(key):c}{key}{len(value):c}{value}" for key, value in fields).encode()


class Call:
    """One call. `ended` gets its trailers, or no bytes if it was cut off."""

    def __init__(self, link: Link, stream: int, on_message: Callable[[bytes], object]) -> None:
        self.link, self._stream, self._on_message = link, stream, on_message
        self.ended: asyncio.Future[bytes] = link.loop.create_future()
        self._unread = b""

    def send(self, message: bytes) -> None:
        if not self.ended.done():
            self.link.write(_data(self._stream, message))

    def cancel(self) -> None:
        if self._stream in self.link.calls:
            self.end()
            self.link.write(_frame(RESET, 0, self._stream, CANCEL))

    def end(self, trailers: bytes = b"") -> None:
        self.link.calls.pop(self._stream, None)
        if not self.ended.done():
            self.ended.set_result(trailers)

    def take(self, data: bytes) -> None:
        data = self._unread + data
        while len(data) >= (end := 5 + int.from_bytes(data[1:5])):
            self._on_message(data[5:end])
            data = data[end:]
        self._unread = data


class Link:
    """Like a gRPC channel, it connects on demand, retries until it succeeds, and sends pings."""

    def __init__(self, address: str, ping_s: float) -> None:
        self.address, self._ping_s = address, ping_s
        self.loop = asyncio.get_running_loop()
        self.opened_s = self.loop.time()
        self.failing_since_s: float | None = None  # for the link's user
        self.is_ready = False
        self.calls: dict[int, Call] = {}
        self._socket: ssl.SSLSocket | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tried = asyncio.Event()
        self._backoff_s = BACKOFF_S_MIN

    def connect(self) -> bool:
        """Starts to connect if the link is idle, and returns whether it is connected."""
        if self._timer is None:
            self._tried.clear()
            self._dial()
        return self.is_ready

    async def connected(self) -> bool:
        self.connect()
        await self._tried.wait()
        return self.is_ready

    def call(
        self, head: bytes, message: bytes, on_message: Callable[[bytes], object], *, unary: bool
    ) -> Call:
        stream = self._stream = self._stream + 2
        call = self.calls[stream] = Call(self, stream, on_message)
        flags = END_STREAM if unary else 0
        self.write(_frame(HEADERS, END_HEADERS, stream, head) + _data(stream, message, flags))
        return call

    def write(self, data: bytes) -> None:
        try:
            if self._socket is not None:
                self._socket.sendall(data)
        except OSError:
            self._fail()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._socket is not None:
            self.loop.remove_reader(self._socket.fileno())
            self.loop.remove_writer(self._socket.fileno())
            self._socket.close()
        self._socket, self._timer, self.is_ready = None, None, False
        self._tried.set()
        for call in list(self.calls.values()):
            call.end()

    def _after(self, seconds: float, action: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_later(seconds, action)

    def _fail(self) -> None:
        was_ready = self.is_ready
        self.close()
        if not was_ready:
            self._after(self._backoff_s * random.uniform(0.8, 1.2), self._dial)
            self._backoff_s = min(BACKOFF_S_MAX, self._backoff_s * 1.6)

    def _dial(self) -> None:
        host, _, port = self.address.rpartition(":")
        plain = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.connect_ex((host, int(port)))
        self._socket, self._unread, self._stream = plain, b"", -1
        self._after(CONNECT_WITHIN_S, self._fail)
        self.loop.add_writer(plain.fileno(), self._begin_tls, plain)

    def _begin_tls(self, plain: socket.socket) -> None:
        if plain.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._fail()
            return
        counts["handshakes"] += 1
        self.loop.remove_writer(plain.fileno())
        self._socket = None
        try:
            self._socket = _TLS.wrap_socket(plain, do_handshake_on_connect=False)
        except OSError:
            self._fail()
            return
        self.loop.add_reader(self._socket.fileno(), self._shake)
        self._shake()

    def _shake(self) -> None:
        try:
            self._socket.do_handshake()
        except ssl.SSLWantReadError:
            return
        except OSError:
            self._fail()
            return
        self.loop.add_reader(self._socket.fileno(), self._read)
        self.write(_PREFACE)

    def _ping(self) -> None:
        self._after(PING_TIMEOUT_S, self._fail)
        self.write(_frame(PING, 0, 0, bytes(8)))

    def _read(self) -> None:
        try:
            data = self._socket.recv(16_384)  # a whole TLS record
        except ssl.SSLWantReadError:
            return
        except OSError:
            data = b""
        if not data:
            self._fail()
            return
        data = self._unread + data
        while self._socket and len(data) >= (end := 9 + int.from_bytes(data[:3])):
            first, flags, stream = _HEAD.unpack_from(data)
            self._take(first & 255, flags, stream, data[9:end])
            data = data[end:]
        self._unread = data

    def _take(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if call := self.calls.get(stream):
            if kind == DATA:
                call.take(body)
            elif kind == HEADERS and flags & END_STREAM:
                call.end(body)
            elif kind == RESET:
                call.end()
        elif kind == PING and flags & ACK:
            self._after(self._ping_s, self._ping)
        elif kind == PING:
            self.write(_frame(PING, ACK, 0, body))
        elif kind == SETTINGS and not flags & ACK:
            self.is_ready, self._backoff_s = True, BACKOFF_S_MIN
            self._tried.set()
            self._after(self._ping_s, self._ping)
            self.write(_frame(SETTINGS, ACK, 0))
        elif kind == GOAWAY and not self.calls:
            self._fail()
