"""Blocking JSON calls to a cluster's web processes."""

from __future__ import annotations

import json
import ssl
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

import httpcore

from tocsin._transport.addresses import is_loopback
from tocsin._transport.credentials import SERVER_NAME
from tocsin.errors import InvalidArgument, NotAllowed, NotFound, Unavailable

CONNECT_TIMEOUT_S = 2.0
AVOID_S = 10.0  # how long an address that failed is tried last
KEEPALIVE_S = 2.0  # shorter than the server's, so that it never closes a connection being reused

_TRANSPORT_ERRORS = (
    httpcore.NetworkError,
    httpcore.TimeoutException,
    httpcore.ProtocolError,
    httpcore.UnsupportedProtocol,
    OSError,
    ValueError,
)
_REJECTIONS = {400: InvalidArgument, 401: NotAllowed, 403: NotAllowed, 404: NotFound}


class WebClient:
    """Keeps connections open and remembers which addresses fail. Usable from any thread."""

    def __init__(self, timeout: float) -> None:
        self._timeouts = {"connect": CONNECT_TIMEOUT_S, "read": timeout, "write": timeout}
        self._lock = threading.Lock()
        self._pools: dict[tuple[str, bool], httpcore.ConnectionPool] = {}
        self._proxies: set[str] = set()  # URLs that do not present a node's certificate
        self._avoid_until: dict[str, float] = {}

    def failed_recently(self, url: str) -> bool:
        return time.monotonic() < self._avoid_until.get(url, 0.0)

    def post_any(
        self, urls: Sequence[str], path: str, body: Mapping[str, Any], *, token: str, ca: str
    ) -> Any:
        """As `post`, to the first address that is available."""
        problems = []
        for url in sorted(urls, key=self.failed_recently):
            try:
                return self.post(url, path, body, token=token, ca=ca)
            except Unavailable as error:
                problems.append(error.message)
        raise Unavailable("; ".join(problems) or "no node has a web address")

    def post(self, url: str, path: str, body: Mapping[str, Any], *, token: str, ca: str) -> Any:
        """Returns the decoded response. `token` and `ca` are empty without access control.

        Raises:
            Unavailable: another address or a later try may succeed.
            ApiError: the cluster rejected the request.
        """
        try:
            response = self._send(url, path, json.dumps(body).encode(), token, ca)
            if response.status == 200:
                self._avoid_until.pop(url, None)
                return json.loads(response.content)
            reason, problem = _error_of(response)
            if reason and response.status in _REJECTIONS:
                raise _REJECTIONS[response.status](problem, reason=reason)
        except _TRANSPORT_ERRORS as error:
            problem = str(error) or type(error).__name__
        self._avoid_until[url] = time.monotonic() + AVOID_S
        raise Unavailable(f"{url}: {problem}")

    def close(self) -> None:
        with self._lock:
            while self._pools:
                self._pools.popitem()[1].close()

    def _send(self, url: str, path: str, content: bytes, token: str, ca: str) -> httpcore.Response:
        # Set here because httpcore leaves the brackets out of an IPv6 host.
        host = url.partition("://")[2].partition("/")[0]
        headers = [("Host", host), ("Content-Type", "application/json")]
        if token:
            if not (url.startswith("https://") or is_loopback(host)):
                raise ValueError("beyond loopback, a token is only sent over https")
            headers.append(("Authorization", f"Bearer {token}"))

        def send(is_node: bool) -> httpcore.Response:
            name = SERVER_NAME if is_node else None
            return self._pool(ca, is_node).request(
                "POST",
                url.rstrip("/") + path,
                headers=headers,
                content=content,
                extensions={"timeout": self._timeouts, "sni_hostname": name},
            )

        is_node = url not in self._proxies
        try:
            return send(is_node)
        except httpcore.ConnectError as error:
            if not any(isinstance(cause, ssl.SSLError) for cause in error.args):
                raise
        response = send(not is_node)
        (self._proxies.add if is_node else self._proxies.discard)(url)
        return response

    def _pool(self, ca: str, is_node: bool) -> httpcore.ConnectionPool:
        """Only the cluster's CA vouches for a node. A host name may also have a public one."""
        with self._lock:
            if (ca, is_node) not in self._pools:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                if ca:
                    context.load_verify_locations(cadata=ca)
                if not is_node:
                    context.load_default_certs()
                self._pools[ca, is_node] = httpcore.ConnectionPool(
                    context, max_connections=None, keepalive_expiry=KEEPALIVE_S
                )
            return self._pools[ca, is_node]


def _error_of(response: httpcore.Response) -> tuple[str, str]:
    """The reason and message. A proxy's error page has no reason."""
    try:
        error = json.loads(response.content)["error"]
        return error["reason"], error["message"]
    except (ValueError, LookupError, TypeError):
        return "", f"HTTP status {response.status}"
