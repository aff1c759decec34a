"""Sends single HTTP requests through httpcore, the transport of HTTPX.

httpcore accepts a network backend, which lets the address policy apply to the actual connection.
"""

import codecs
import contextlib
import email.message
import functools
import socket
import ssl
import threading
import time
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import httpcore
from httpcore._backends.sync import SyncStream  # no public class wraps a given socket

from tocsin._platform.tcp import byte_counts
from tocsin.errors import AttemptFailed
from tocsin.workers._addresses import (
    AddressPolicy,
    AddressRefused,
    check_proxied,
    matches_host,
    resolved,
)
from tocsin.workers._http_conditions import MISSING, composed, decoded
from tocsin.workers._http_connections import Connection, IdleConnections
from tocsin.workers._http_sockets import start_connecting, wait_until_connected
from tocsin.workers.http_payload import check_url

KEPT_BYTES_MAX = 1024 * 1024  # of a response; the rest is read and discarded
TAIL_BYTES = 64 * 1024
EARLY_RESET_S = 2.0  # A later reset can be a gateway's timeout during the work.
NEXT_ADDRESS_AFTER_S = 5.0
_NOT_CHARSETS = ("idna", "punycode", "raw-unicode-escape", "unicode-escape")  # Python's own codecs
_UNKNOWN_CHARSET = "its Content-Type has an unknown charset"
_IDEMPOTENT = frozenset({"DELETE", "GET", "HEAD", "OPTIONS", "PUT"})  # RFC 9110, section 9.2.2
_ANY_ADDRESS = AddressPolicy(allow_private=True)


@dataclass(frozen=True)
class Proxy:
    """A forward proxy.

    Attributes:
        url: `http://[user:password@]host[:port]`, or the same with https.
        bypass: hosts to connect to directly; `*.example.com` matches subdomains.

    Raises:
        ValueError: the URL is invalid.
    """

    url: str = field(repr=False)
    bypass: Sequence[str] = ()

    def __post_init__(self) -> None:
        try:
            _proxy_settings(self.url, None)
        except ValueError:  # its message could quote the password
            raise ValueError("expected http://[USER:PASSWORD@]HOST[:PORT], or https") from None


def _proxy_settings(url: str, tls: ssl.SSLContext | None) -> httpcore.Proxy:
    parts = urllib.parse.urlsplit(url)
    if parts.path.strip("/") or parts.query or parts.fragment:
        raise ValueError("a proxy URL has no path")
    address = check_url(f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}")
    unquote = urllib.parse.unquote_to_bytes
    return httpcore.Proxy(
        address.geturl(),
        auth=(unquote(parts.username), unquote(parts.password or "")) if parts.username else None,
        ssl_context=tls if parts.scheme == "https" else None,
    )


@dataclass(frozen=True)
class Response:
    """A final response, with lower-case header names and the start of its body.

    Attributes:
        tail: the end of a body that was too long to keep.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    tail: bytes = b""

    @functools.cached_property
    def json(self) -> object:
        """The decoded body, or MISSING if it is invalid or was too long to keep."""
        return MISSING if self.tail else decoded(self.text().removeprefix("\ufeff"))

    def contains(self, text: str) -> bool:
        parts = self, replace(self, body=self.tail)
        return any(composed(text) in composed(part.text()) for part in parts)

    def text(self) -> str:
        """The body in its declared charset, by default UTF-8. Raises AttemptFailed."""
        message = email.message.Message()
        try:
            message["content-type"] = self.headers.get("content-type", "")
            return self.body.decode(_codec(message.get_content_charset() or "utf-8"), "replace")
        except LookupError, ValueError:
            # After a success, a retry would repeat the work and get the same charset.
            is_success = self.status // 100 == 2
            problem = f"cannot read the response with status {self.status}: {_UNKNOWN_CHARSET}"
            raise AttemptFailed(problem, kind="bad-response", retryable=not is_success) from None

    def shown(self) -> str:
        """The body for a result or an error message, which must not decide the outcome."""
        try:
            return self.text()
        except AttemptFailed:
            return f"(not shown: {_UNKNOWN_CHARSET})"


def _codec(charset: str) -> str:
    """The name of a charset's codec. Raises LookupError."""
    name = codecs.lookup(charset).name
    if name in _NOT_CHARSETS:
        raise LookupError(name)
    return name


class _Request(NamedTuple):
    method: str
    url: httpcore.URL
    headers: Mapping[str, str]
    body: bytes | None


class Transport(httpcore.NetworkBackend):
    """The connection of one request. Any thread may call `abort`.

    Args:
        idle: connections that this attempt may reuse and add to. Only direct, idempotent requests
            do, because a server may close a reused connection after it has begun the work.
        namespace: only attempts of one namespace share a connection.
        may_repeat: whether an idempotent request that might have been read can be sent again.
            Reuse needs this.
        reads_all: whether to read a response to its end, even if it is too long to keep.
        on_resend: called with the reason before the request is sent again.

    Attributes:
        has_response: whether the headers of the latest response have arrived.
    """

    def __init__(
        self,
        policy: AddressPolicy,
        tls: ssl.SSLContext,
        proxy: Proxy | None,
        timeout_s: float,
        on_resend: Callable[[str], None],
        *,
        idle: IdleConnections | None = None,
        namespace: str = "",
        may_repeat: bool = False,
        reads_all: bool = True,
    ) -> None:
        self._idle = idle if may_repeat else None
        self._may_repeat = may_repeat
        self._on_resend = on_resend
        self._reads_all = reads_all
        self._connect_time = 0.0
        self._namespace = namespace
        self._policy = policy
        self._tls = tls
        self._proxy = proxy
        self._deadline = time.monotonic() + timeout_s
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._aborted = False
        self._proxied = False
        self.has_response = False

    def send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None
    ) -> Response:
        """Sends one request. Raises AddressRefused, OSError or httpcore errors."""
        self.has_response = False
        parts = check_url(url)
        host = parts.hostname or ""
        proxy = None
        if self._proxy is not None and not matches_host(host, self._proxy.bypass):
            check_proxied(host, self._policy)
            proxy = _proxy_settings(self._proxy.url, self._tls)
            host = f"[{host}]" if ":" in host else host
        self._proxied = proxy is not None
        target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        address = httpcore.URL(scheme=parts.scheme, host=host, port=parts.port, target=target)
        fields = {"Host": parts.netloc, **headers}
        if body is None and method in ("PATCH", "POST", "PUT"):
            body = b""  # sends Content-Length: 0
        if self._idle is not None and proxy is None and method in _IDEMPOTENT:
            return self._send_shared(self._idle, _Request(method, address, fields, body))
        request = _Request(method, address, fields | {"Connection": "close"}, body)
        try:
            with httpcore.ConnectionPool(self._tls, proxy=proxy, network_backend=self) as pool:
                try:
                    return self._exchange(pool, request)
                except (httpcore.NetworkError, httpcore.RemoteProtocolError) as error:
                    if not (reason := self._reason_to_resend(method, error)):
                        raise
                self._close_handle()
                self._announce_resend(reason)
                return self._exchange(pool, request)
        finally:
            self._close_handle()

    def _reason_to_resend(self, method: str, error: Exception) -> str:
        """Why a request whose new connection failed may be sent again, or "" if it may not.

        A reloading server closes the connections that it has just accepted.
        """
        unsent = "the server closed the connection before the request arrived"
        if isinstance(error, httpcore.ConnectError):  # in the TLS handshake
            closes = ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError
            return unsent if any(isinstance(cause, closes) for cause in error.args) else ""
        counts = None if self._socket is None else byte_counts(self._socket)
        if counts == (1, 1):  # The server's FIN left before the request arrived.
            return unsent
        # Closing a socket with unread data resets it, but so does a process that dies after its
        # work. If a write met the reset, only the missing FIN shows it.
        is_reset = (counts is not None and counts[1] == 0) or any(
            isinstance(cause, ConnectionResetError) for cause in error.args
        )
        is_early = time.monotonic() - self._connect_time < EARLY_RESET_S and not self.has_response
        may_repeat = self._may_repeat and method in _IDEMPOTENT
        return "the server reset the connection" if may_repeat and is_reset and is_early else ""

    def _announce_resend(self, reason: str) -> None:
        self._check_active()
        self._on_resend(reason)

    def _send_shared(self, idle: IdleConnections, request: _Request) -> Response:
        origin = request.url.origin
        key = self._namespace, origin.scheme, origin.host, origin.port
        keep = functools.partial(idle.put, key)
        if reused := idle.take(key):
            try:
                return self._send_on(reused, request, keep)
            except httpcore.NetworkError, httpcore.RemoteProtocolError:
                if self.has_response:
                    raise
            self._announce_resend("a reused connection closed")
        new = Connection(httpcore.HTTPConnection(origin, self._tls, network_backend=self))
        return self._send_on(new, request, keep)

    def _send_on(
        self, connection: Connection, request: _Request, keep: Callable[[Connection], None]
    ) -> Response:
        is_healthy = False
        try:
            with self._lock:
                self._socket = connection.handle
                self._check_active()
            response = self._exchange(connection.http, request)
            is_healthy = response.status < 500  # After an error, uvicorn closes without notice.
            return response
        finally:
            with self._lock:
                connection.handle, self._socket = self._socket, None
                is_healthy &= not self._aborted
            if is_healthy:
                keep(connection)
            else:
                connection.close()

    def _exchange(
        self, sender: httpcore.ConnectionPool | httpcore.HTTPConnection, request: _Request
    ) -> Response:
        method, url, fields, body = request
        headers = [(name, text.encode("latin-1").strip()) for name, text in fields.items()]
        with sender.stream(method, url, headers=headers, content=body) as response:
            self.has_response = True
            data, tail, size = bytearray(), b"", 0
            # Hanging up early could stop an endpoint that reports progress while it works.
            for chunk in response.iter_stream():
                self._check_active()
                data += chunk[: KEPT_BYTES_MAX - len(data)]
                tail, size = (tail + chunk)[-TAIL_BYTES:], size + len(chunk)
                if size > len(data) and not self._reads_all:
                    break
        received = {
            name.decode().lower(): text.decode("latin-1") for name, text in response.headers
        }
        if "link" in received:  # Each link can have a header of its own.
            links = (text for name, text in response.headers if name.lower() == b"link")
            received["link"] = b", ".join(links).decode("latin-1")
        return Response(response.status, received, bytes(data), tail if size > len(data) else b"")

    def abort(self) -> None:
        """Closes the current connection and prevents further requests."""
        with self._lock:
            self._aborted = True
            if self._socket is not None:
                with contextlib.suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)

    def _close_handle(self) -> None:
        with self._lock:
            if self._socket is not None:
                self._socket.close()
            self._socket = None

    def connect_tcp(self, host: str, port: int, *_: Any, **__: Any) -> httpcore.NetworkStream:
        """Called by httpcore to connect to the target or to the proxy."""
        if not self._proxied:
            return self._connect(host, port, self._policy.for_host(host))
        try:
            return self._connect(host, port, _ANY_ADDRESS)
        except OSError as error:
            raise httpcore.ProxyError(f"cannot connect to {host}:{port}: {error}") from None

    def _connect(self, host: str, port: int, policy: AddressPolicy) -> httpcore.NetworkStream:
        *others, last = (address for _, (address, _) in resolved(host, port, policy))
        for index, address in enumerate(others):
            share_s = (self._deadline - time.monotonic()) / (len(others) + 1 - index)
            with contextlib.suppress(OSError):
                return self._open(address, port, policy, min(share_s, NEXT_ADDRESS_AFTER_S))
        return self._open(last, port, policy, self._deadline - time.monotonic())

    def _open(
        self, address: str, port: int, policy: AddressPolicy, timeout_s: float
    ) -> httpcore.NetworkStream:
        self._check_active()
        new = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
        try:
            start_connecting(new, (address, port))
            with self._lock:
                self._check_active()
                self._socket = new.dup()  # TLS takes over the original
            wait_until_connected(new, max(0.001, timeout_s))
            if not policy.allows(peer := new.getpeername()[0]):
                raise AddressRefused(
                    f"the connection to {address} reached {peer}, which is blocked"
                )
        except BaseException:
            new.close()
            self._close_handle()
            raise
        self._connect_time = time.monotonic()
        return SyncStream(new)

    def _check_active(self) -> None:
        if self._aborted:
            raise TimeoutError("the request was aborted")
