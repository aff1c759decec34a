"""Sends single HTTP requests through httpcore, the transport of HTTPX.

httpcore accepts a network backend, which lets the address policy apply to the actual connection.
"""

from __future__ import annotations

import codecs
import contextlib
import email.message
import socket
import ssl
import threading
import time
import urllib.parse
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import httpcore

from tocsin.workers._addresses import (
    AddressPolicy,
    AddressRefused,
    check_proxied,
    matches_host,
    resolved,
)
from tocsin.workers._http_connections import Connection, IdleConnections
from tocsin.workers.http_payload import check_url

READ_BYTES_MAX = 1024 * 1024  # of a response; the rest is not waited for
NEXT_ADDRESS_AFTER_S = 5.0
_NOT_CHARSETS = ("idna", "punycode", "raw-unicode-escape", "unicode-escape")  # Python's own codecs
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
    """A final response, with lower-case header names and the start of its body."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def text(self) -> str:
        """The body in its declared charset, or else as UTF-8."""
        if "charset" not in self.headers.get("content-type", "").lower():
            return self.body.decode("utf-8", "replace")
        message = email.message.Message()
        with contextlib.suppress(LookupError, ValueError):
            message["content-type"] = self.headers.get("content-type", "")
            charset = codecs.lookup(message.get_content_charset("utf-8")).name
            if charset not in _NOT_CHARSETS:
                return self.body.decode(charset, "replace")
        return self.body.decode("utf-8", "replace")


class Transport(httpcore.NetworkBackend):
    """The connections of one attempt, one at a time. Any thread may call `abort`.

    Args:
        idle: connections that this attempt may reuse and add to, unless it uses the proxy.
        namespace: only attempts of one namespace share a connection.
    """

    def __init__(
        self,
        policy: AddressPolicy,
        tls: ssl.SSLContext,
        proxy: Proxy | None,
        timeout_s: float,
        *,
        idle: IdleConnections | None = None,
        namespace: str = "",
    ) -> None:
        self._idle = idle
        self._namespace = namespace
        self._policy = policy
        self._tls = tls
        self._proxy = proxy
        self._deadline = time.monotonic() + timeout_s
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._aborted = False
        self._proxied = False

    def send(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None
    ) -> Response:
        """Sends one request. Raises AddressRefused, OSError or httpcore errors."""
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
        channel: contextlib.AbstractContextManager[
            httpcore.ConnectionPool | httpcore.HTTPConnection
        ]
        if self._idle is None or proxy is not None:
            channel, headers = self._pool(proxy), {"Connection": "close", **headers}
        else:
            channel = self._shared(self._idle, address.origin)
        fields = {"Host": parts.netloc, **headers}
        if body is None and method in ("PATCH", "POST", "PUT"):
            body = b""  # sends Content-Length: 0
        with (
            channel as sender,
            sender.stream(
                method,
                address,
                headers=[(name, text.encode("latin-1").strip()) for name, text in fields.items()],
                content=body,
            ) as response,
        ):
            data = bytearray()
            for chunk in response.iter_stream():
                data += chunk
                if len(data) >= READ_BYTES_MAX:
                    break
        received = {
            name.decode().lower(): text.decode("latin-1") for name, text in response.headers
        }
        return Response(response.status, received, bytes(data))

    def abort(self) -> None:
        """Closes the current connection and prevents further requests."""
        with self._lock:
            self._aborted = True
            if self._socket is not None:
                with contextlib.suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)

    @contextlib.contextmanager
    def _pool(self, proxy: httpcore.Proxy | None) -> Iterator[httpcore.ConnectionPool]:
        try:
            with httpcore.ConnectionPool(self._tls, proxy=proxy, network_backend=self) as pool:
                yield pool
        finally:
            with self._lock:
                if self._socket is not None:
                    self._socket.close()
                self._socket = None

    @contextlib.contextmanager
    def _shared(
        self, idle: IdleConnections, origin: httpcore.Origin
    ) -> Iterator[httpcore.HTTPConnection]:
        key = self._namespace, origin.scheme, origin.host, origin.port
        connection = idle.take(key) or Connection(
            httpcore.HTTPConnection(origin, self._tls, network_backend=self)
        )
        is_complete = False
        try:
            with self._lock:
                self._socket = connection.handle
                self._check_active()
            yield connection.http
            is_complete = True
        finally:
            with self._lock:
                connection.handle, self._socket = self._socket, None
                is_complete &= not self._aborted
            if is_complete:
                idle.put(key, connection)
            else:
                connection.close()

    def connect_tcp(self, host: str, port: int, *_: Any, **__: Any) -> httpcore.NetworkStream:
        """Called by httpcore to connect to the target or to the proxy."""
        if not self._proxied:
            return self._connect(host, port, self._policy.for_host(host))
        try:
            return self._connect(host, port, _ANY_ADDRESS)
        except (OSError, httpcore.ConnectError) as error:
            raise httpcore.ProxyError(f"cannot connect to {host}:{port}: {error}") from None

    def _connect(self, host: str, port: int, policy: AddressPolicy) -> httpcore.NetworkStream:
        *others, last = (address for _, (address, _) in resolved(host, port, policy))
        for index, address in enumerate(others):
            share_s = (self._deadline - time.monotonic()) / (len(others) + 1 - index)
            with contextlib.suppress(httpcore.ConnectError, httpcore.ConnectTimeout):
                return self._open(address, port, policy, min(share_s, NEXT_ADDRESS_AFTER_S))
        return self._open(last, port, policy, self._deadline - time.monotonic())

    def _open(
        self, address: str, port: int, policy: AddressPolicy, timeout_s: float
    ) -> httpcore.NetworkStream:
        self._check_active()
        stream = httpcore.SyncBackend().connect_tcp(address, port, max(0.001, timeout_s))
        try:
            connected: socket.socket = stream.get_extra_info("socket")
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if not policy.allows(peer := connected.getpeername()[0]):
                raise AddressRefused(
                    f"the connection to {address} reached {peer}, which is blocked"
                )
            with self._lock:
                self._check_active()
                self._socket = connected.dup()  # TLS takes over the original
        except BaseException:
            stream.close()
            raise
        return stream

    def _check_active(self) -> None:
        if self._aborted:
            raise TimeoutError("aborted before the request was sent")
