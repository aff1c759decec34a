"""One connection between two nodes. `Transport` decides which peers to accept."""

import asyncio
import enum
import select
import socket
import ssl
from collections.abc import Callable
from typing import Protocol

from tocsin_node.raft import _frames
from tocsin_node.raft._frames import BadFrame, FrameReader, FrameTooLarge, Message
from tocsin_node.raft._poller import READ, WRITE, LoopPoller
from tocsin_node.raft.members import PeerNode
from tocsin_node.raft.storage.datadir import Incarnation
from tocsin_node.security import certs
from tocsin_node.security.certs import NodeName

# Time limit for the TLS handshake and the exchange of hellos.
GREETING_TIMEOUT_S = 5.0
# A link with more unsent bytes than this is closed, because its peer is not reading.
SEND_LIMIT_BYTES = 4 * _frames.FRAME_BYTES_MAX
# After reading this many bytes from one connection, the node yields to the event loop.
READ_BUDGET_BYTES = 1024 * 1024
SEND_CHUNK_BYTES = 256 * 1024

KEEP_ALIVE = _frames.encode({"type": "ping", "term": 0, "round": 0})
_TLS_HANDSHAKE = 0x16
# OpenSSL's numbers for what is wrong with a certificate.
_X509_NOT_YET_VALID, _X509_EXPIRED = 9, 10
_X509_NO_TRUST = (2, 18, 19, 20, 21, 24)


class Refusal(enum.Enum):
    """Why a link was refused or closed abnormally. The values are used in log messages."""

    PLAINTEXT = "it does not use TLS"
    UNEXPECTED_TLS = "it uses TLS, but this node was started without certificates"
    CERTIFICATE_EXPIRED = "its certificate has expired"
    CERTIFICATE_NOT_YET_VALID = "its certificate is not valid yet; check both clocks"
    CERTIFICATE_FOREIGN = "its certificate is not from this cluster's authority"
    CERTIFICATE_MISSING = "it presented no certificate"
    CERTIFICATE_WRONG_NODE = "its certificate names another node"
    TLS_FAILED = "the TLS handshake failed"
    WRONG_CLUSTER = "it belongs to another cluster"
    WRONG_SHARD = "it belongs to another shard"
    WRONG_NODE = "it is not the expected node"
    UNKNOWN_NODE = "its node id is not in this cluster's configuration"
    REMOVED = "it was removed from the cluster"
    OTHER_INCARNATION = "it comes from a different backup restore"
    OTHER_BACKUP = "it was restored from a different backup file"
    OTHER_START = "its log has a different first index"
    OTHER_MEMBERS = "it was started with a different list of nodes"
    OTHER_FOLDER = "it has lost its data folder or an older copy is in its place"
    ROLLED_BACK = "its data folder is an older copy or has lost data"
    SECOND_NODE = "another process is already connected with its node id"
    WRONG_PROTOCOL = "it uses a different protocol version"
    BAD_FRAME = "it sent an invalid message"
    FRAME_TOO_LARGE = "it announced a frame above the limit"
    NO_HELLO = "it did not identify itself in time"
    NOT_READING = "it is not reading from the connection"
    SILENT = "the connection timed out"
    REFUSED_US = "it refused this node"


class LinkOwner(Protocol):
    """The part of `Transport` that its links use."""

    receive: Callable[[PeerNode, Message], None]

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...
    @property
    def poller(self) -> LoopPoller: ...
    @property
    def buffer(self) -> memoryview: ...
    @property
    def silence_s(self) -> float: ...
    def tls_context(self, *, calling: bool) -> ssl.SSLContext | None: ...
    def hello(self) -> Message: ...
    def send_hello(self, link: PeerLink, node_id: str) -> None: ...
    def welcome(self, link: PeerLink, hello: Message) -> None: ...
    def on_first_message(self, link: PeerLink, peer: PeerNode) -> None: ...
    def refuse(
        self, link: PeerLink, reason: Refusal, detail: str = "", *, tell: bool = False
    ) -> None: ...
    def refused_by(self, link: PeerLink, message: Message) -> None: ...
    def ended(self, link: PeerLink) -> None: ...


class _Step(enum.Enum):
    """The state of a connection."""

    PEEK = enum.auto()  # Waiting for the first byte, which shows whether the peer uses TLS.
    HANDSHAKE = enum.auto()
    HELLO = enum.auto()
    OPEN = enum.auto()
    CLOSED = enum.auto()


class PeerLink:
    """One TCP connection to a peer: its TLS handshake, identification, frames and send buffer.

    Args:
        expected: the peer that this node dialled; None for an incoming connection.
    """

    def __init__(
        self, transport: LinkOwner, sock: socket.socket, *, expected: PeerNode | None
    ) -> None:
        self.expected = expected
        self.node: PeerNode | None = None
        self.incarnation: Incarnation | None = None
        self.certified: NodeName | None = None
        self.certificate = b""  # the peer's certificate, in PEM format
        # Set if the peer's CA is no longer trusted. The transport then closes this link.
        self.outdated = False
        self.confirmed = self.closed = False
        self.remote = _remote(sock)
        self._transport = transport
        self._sock = sock
        self._fd = sock.fileno()
        self._readable = select.poll()
        self._readable.register(self._fd, select.POLLIN)
        self._mask = 0  # the events that the poller reports
        self._step = _Step.HELLO
        self._reader = FrameReader()
        self._out = bytearray()
        now = transport.loop.time()
        self._began_at = self._read_at = self._sent_at = self._drained_at = now

    @property
    def waiting_bytes(self) -> int:
        return len(self._out)

    @property
    def label(self) -> str:
        peer = self.node or self.expected
        return f"{peer.id} at {self.remote}" if peer else self.host

    @property
    def host(self) -> str:
        return self.remote.rpartition(":")[0]

    def is_alive(self) -> bool:
        """Whether data arrived recently enough to assume that the peer's process is alive."""
        return self._transport.loop.time() - self._read_at < self._transport.silence_s / 2

    # Connection setup.

    def start(self) -> None:
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.expected is None:
            self._step = _Step.PEEK
        else:
            self._secure()
        self._subscribe()

    def open(self, node: PeerNode, incarnation: Incarnation) -> None:
        self.node = node
        self.incarnation = incarnation
        self._step = _Step.OPEN
        self._reader.limit_bytes = _frames.FRAME_BYTES_MAX

    def _secure(self) -> None:
        context = self._transport.tls_context(calling=self.expected is not None)
        if context is None:
            self._say_hello()
            return
        try:
            self._sock = context.wrap_socket(
                self._sock, server_side=self.expected is None, do_handshake_on_connect=False
            )
        except OSError, ValueError:  # The peer has already disconnected.
            self.close()
            return
        self._step = _Step.HANDSHAKE
        self._shake_hands()

    def _say_hello(self) -> None:
        self._step = _Step.HELLO
        if self.expected is not None:
            self._transport.send_hello(self, self.expected.id)

    # Events.

    def _ready(self, fd: int, event: int) -> None:
        if self._step is _Step.PEEK:
            self._peek()
        if self._step is _Step.HANDSHAKE:
            self._shake_hands()
        if event & WRITE and self._out:
            self._flush()
        if self._step in (_Step.HELLO, _Step.OPEN):
            # Read even after a write event, because TLS may have buffered incoming data.
            self._read()
        self._subscribe()

    def _peek(self) -> None:
        try:
            first = self._sock.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return
        except OSError:
            first = b""
        if not first:
            self.close()
        elif self._transport.tls_context(calling=False) is None:
            if first[0] == _TLS_HANDSHAKE:
                self._transport.refuse(self, Refusal.UNEXPECTED_TLS)
            else:
                self._say_hello()
        elif first[0] != _TLS_HANDSHAKE:
            self._transport.refuse(self, Refusal.PLAINTEXT)
        else:
            self._secure()

    def _shake_hands(self) -> None:
        sock = self._sock
        assert isinstance(sock, ssl.SSLSocket)
        try:
            sock.do_handshake()
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            # Continue when the socket is next readable. There is no need to wait until it is
            # writable, because handshake messages always fit in the socket buffer.
            return
        except ssl.SSLError as error:
            self._transport.refuse(self, *_tls_fault(error))
            return
        except OSError:
            self.close()
            return
        der = sock.getpeercert(binary_form=True)
        self.certificate = ssl.DER_cert_to_PEM_cert(der or b"").encode()
        self.certified = certs.peer_name(der) if der else None
        if self.expected is not None and self.certified != self._expected_name():
            detail = f"{self.certified}, expected {self._expected_name()}"
            self._transport.refuse(self, Refusal.CERTIFICATE_WRONG_NODE, detail)
            return
        self._say_hello()

    def _expected_name(self) -> NodeName:
        assert self.expected is not None
        return NodeName(self._transport.hello()["cluster_id"], self.expected.id)

    def _read(self) -> None:
        """Reads and handles incoming data until none is left.

        The event loop does not report data that TLS has already buffered. So if this method yields
        after `READ_BUDGET_BYTES`, it schedules its own continuation.
        """
        budget = READ_BUDGET_BYTES
        buffer = self._transport.buffer
        while not self.closed:
            if budget <= 0:
                self._transport.loop.call_soon(self._read_on)
                return
            try:
                count = self._sock.recv_into(buffer)
            except BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError:
                return
            except ssl.SSLError as error:
                self._transport.refuse(self, *_tls_fault(error))
                return
            except OSError:
                self.close()
                return
            if count == 0:
                self.close()
                return
            budget -= count
            self._read_at = self._transport.loop.time()
            self._reader.feed(buffer[:count])
            self._take_frames()
            # A short read has emptied TLS's buffer, and polling costs less than a read that fails.
            if count < len(buffer) and not self._readable.poll(0):
                return

    def _read_on(self) -> None:
        if not self.closed:
            self._transport.poller.call(self._ready, self._fd, READ)

    def _take_frames(self) -> None:
        while not self.closed:
            try:
                message = self._reader.next()
            except FrameTooLarge as error:
                self._transport.refuse(self, Refusal.FRAME_TOO_LARGE, str(error), tell=True)
                return
            except BadFrame as error:
                self._transport.refuse(self, Refusal.BAD_FRAME, str(error), tell=True)
                return
            if message is None:
                return
            self._take(message)

    def _take(self, message: Message) -> None:
        kind = message["type"]
        if kind == "refused":
            self._transport.refused_by(self, message)
        elif (kind == "hello") != (self._step is _Step.HELLO):
            self._transport.refuse(self, Refusal.BAD_FRAME, f"unexpected {kind}", tell=True)
        elif self._step is _Step.HELLO:
            self._transport.welcome(self, message)
        elif self.node is not None:
            if not self.confirmed:
                self._transport.on_first_message(self, self.node)
            self._transport.receive(self.node, message)

    # Sending.

    def send(self, frame: bytes) -> None:
        if self.closed:
            return
        self._sent_at = self._transport.loop.time()
        if not self._out:
            self._drained_at = self._sent_at
        self._out += frame
        if len(self._out) == len(frame):
            self._flush()
            if self._out:
                self._subscribe()
        elif len(self._out) > SEND_LIMIT_BYTES:
            self._transport.refuse(self, Refusal.NOT_READING, f"{len(self._out)} bytes unsent")

    def _flush(self) -> None:
        while self._out and not self.closed:
            try:
                sent = self._sock.send(self._out[:SEND_CHUNK_BYTES])
            except BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError:
                return
            except OSError:
                self.close()
                return
            del self._out[:sent]
            self._drained_at = self._transport.loop.time()

    def _subscribe(self) -> None:
        mask = READ | WRITE if self._out else READ
        if mask != self._mask and not self.closed:
            self._mask = mask
            self._transport.poller.subscribe(self._fd, self._ready, mask)

    # Timeouts and closing.

    def calm_s(self, now: float) -> float:
        """For how long the link needs no keep-alive and is far from every timeout."""
        if self._step is not _Step.OPEN or self._out or self.outdated:
            return 0.0
        return min(self._sent_at, self._read_at) + self._transport.silence_s / 4 - now

    def watch(self, now: float) -> None:
        """Closes the link if the peer has timed out, or else sends a keep-alive if one is due."""
        silence_s = self._transport.silence_s
        if self._step is not _Step.OPEN:
            if now - self._began_at > GREETING_TIMEOUT_S:
                self._transport.refuse(self, Refusal.NO_HELLO)
        elif self._out and now - self._drained_at > silence_s:
            self._transport.refuse(self, Refusal.NOT_READING, f"{len(self._out)} bytes unsent")
        elif now - self._read_at > silence_s:
            self._transport.refuse(self, Refusal.SILENT)
        elif now - self._sent_at > silence_s / 4:
            self.send(KEEP_ALIVE)

    def close(self) -> None:
        if self.closed:
            return
        self._step, self.closed = _Step.CLOSED, True
        self._out.clear()
        self._transport.poller.unsubscribe(self._fd)
        self._sock.close()
        self._transport.ended(self)


def _remote(sock: socket.socket) -> str:
    try:
        host, port = sock.getpeername()[:2]
    except OSError:
        return "unknown address:0"
    # A dual-stack listener reports the address of an IPv4 peer with the prefix "::ffff:".
    return f"{host.removeprefix('::ffff:')}:{port}"


def _tls_fault(error: ssl.SSLError) -> tuple[Refusal, str]:
    """Maps a TLS error to a refusal reason and its detail."""
    reason = error.reason or type(error).__name__
    if isinstance(error, ssl.SSLCertVerificationError):
        code, message = error.verify_code, str(error.verify_message)
        if code == _X509_EXPIRED:
            return Refusal.CERTIFICATE_EXPIRED, message
        if code == _X509_NOT_YET_VALID:
            return Refusal.CERTIFICATE_NOT_YET_VALID, message
        if code in _X509_NO_TRUST:
            return Refusal.CERTIFICATE_FOREIGN, message
        return Refusal.TLS_FAILED, message
    if "PEER_DID_NOT_RETURN_A_CERTIFICATE" in reason:
        return Refusal.CERTIFICATE_MISSING, ""
    if "ALERT" in reason:
        return Refusal.REFUSED_US, reason.lower().replace("_", " ")
    if reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "HTTPS_PROXY_REQUEST"):
        return Refusal.PLAINTEXT, ""
    return Refusal.TLS_FAILED, reason.lower().replace("_", " ")
