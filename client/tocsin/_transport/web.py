"""Blocking JSON calls to a cluster's web processes."""

import json
import os
import queue
import re
import ssl
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import httpcore

from tocsin._transport.addresses import is_loopback
from tocsin._transport.credentials import SERVER_NAME
from tocsin._transport.tls import trust_system
from tocsin.errors import (
    ConfigError,
    FailedPrecondition,
    InvalidArgument,
    NotAllowed,
    NotFound,
    Unavailable,
)

URLS_VARIABLE = "TOCSIN_WEB_URLS"
URLS_MAX = 32
CONNECT_TIMEOUT_S = 2.0
PATIENCE_S = 0.5  # for a response to begin, before another address is tried as well
UPLOAD_BYTES_PER_S = 128 * 1024  # a large request gets more patience, at this rate
AVOID_S = 10.0  # how long an address that failed is tried last
KEEPALIVE_S = 2.0  # shorter than the server's, so that it never closes a connection being reused

_URL = re.compile(r"(https?)://(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(:[0-9]{1,5})?(/[!-~]*)?")
_TRANSPORT_ERRORS = (
    httpcore.NetworkError,
    httpcore.TimeoutException,
    httpcore.ProtocolError,
    httpcore.UnsupportedProtocol,
    OSError,
    ValueError,
)
_REJECTIONS = {400: InvalidArgument, 401: NotAllowed, 403: NotAllowed, 404: NotFound}


class _Request(NamedTuple):
    path: str
    content: bytes
    token: str
    ca: str


def given_urls() -> list[str]:
    """The web URLs that the user has set in the environment. Raises ConfigError."""
    urls = os.environ.get(URLS_VARIABLE, "").replace(",", " ").split()
    if len(urls) > URLS_MAX:
        raise ConfigError(f"${URLS_VARIABLE} has more than {URLS_MAX} URLs")
    for number, url in enumerate(urls, 1):
        found = _URL.fullmatch(url)
        if not found or not (found[1] == "https" or is_loopback(f"{found[2]}:0")):
            raise ConfigError(
                f"${URLS_VARIABLE}: entry {number} is not a URL such as https://a.example:7104;"
                " http:// is allowed only on loopback"
            )
    return urls


class WebClient:
    """Keeps connections open and remembers which addresses fail. Usable from any thread.

    With a CA, every call uses TLS. At an `http://` URL only a node's certificate is accepted.

    Attributes:
        allows_plain: whether an `http://` URL on loopback may be called without TLS if it has none.
            By default, only those that the user gave.
    """

    def __init__(self, timeout: float) -> None:
        self._timeouts = {"connect": CONNECT_TIMEOUT_S, "read": timeout, "write": timeout}
        self.allows_plain: Callable[[str], bool] = lambda url: url in given_urls()
        self._lock = threading.Lock()
        self._preferred = ""  # the URL that answered last
        self._pools: dict[tuple[str, bool], httpcore.ConnectionPool] = {}
        self._proxies: set[str] = set()  # URLs that do not present a node's certificate
        self._avoid_until: dict[str, float] = {}
        self._request_count = 0  # in progress
        self._is_closed = False

    def failed_recently(self, url: str) -> bool:
        return time.monotonic() < self._avoid_until.get(url, 0.0)

    def post_any(
        self, urls: Sequence[str], path: str, body: Mapping[str, Any], *, token: str, ca: str
    ) -> Any:
        """As `post`, to the first address that answers. The request must be safe to repeat.

        While an address is silent, the next one is tried as well. The first gets a second
        connection, because it may be a load balancer that chose a silent host.
        """
        request = _Request(path, json.dumps(body).encode(), token, ca)
        patience_s = PATIENCE_S + len(request.content) / UPLOAD_BYTES_PER_S
        order = sorted(urls, key=lambda url: (self.failed_recently(url), url != self._preferred))
        waiting = [*order[:2], *order[:1], *order[2:]]
        results: queue.SimpleQueue[tuple[str, Any]] = queue.SimpleQueue()
        problems: dict[str, str] = {}
        answering, under_way = threading.Event(), 0

        def attempt(url: str) -> None:
            try:
                results.put((url, self._post(url, request, answering)))
            except Exception as error:
                results.put((url, error))

        while waiting or under_way:
            if waiting and not answering.is_set():
                threading.Thread(target=attempt, args=[waiting.pop(0)], daemon=True).start()
                under_way += 1
            try:
                url, result = results.get(timeout=patience_s)
            except queue.Empty:
                continue
            under_way -= 1
            if not isinstance(result, Exception):
                self._preferred = url
                return result
            if not isinstance(result, Unavailable):
                raise result
            answering.clear()
            problems[url] = result.message
            waiting = [each for each in waiting if each != url]
        raise Unavailable("; ".join(problems.values()) or "no node has a web address")

    def post(self, url: str, path: str, body: Mapping[str, Any], *, token: str, ca: str) -> Any:
        """Returns the decoded response. `token` and `ca` are empty without access control.

        Raises:
            Unavailable: another address or a later try may succeed.
            ApiError: the cluster rejected the request.
        """
        return self._post(
            url, _Request(path, json.dumps(body).encode(), token, ca), threading.Event()
        )

    def close(self) -> None:
        """Closes the connections, once the requests in progress have ended.

        `post_any` leaves slower requests running, and a pool cannot close one that is connecting.
        """
        with self._lock:
            self._is_closed = True
            while self._pools and not self._request_count:
                self._pools.popitem()[1].close()

    def _post(self, url: str, request: _Request, answering: threading.Event) -> Any:
        with self._lock:
            self._request_count += 1
        try:
            response = self._send(url, request, answering)
            if response.status == 200:
                self._avoid_until.pop(url, None)
                return json.loads(response.content)
            reason, problem = _error_of(response)
            if reason == "ARCHIVE_UNAVAILABLE":  # The address works, and others would say the same.
                raise FailedPrecondition(problem, reason=reason)
            if reason and response.status in _REJECTIONS:
                raise _REJECTIONS[response.status](problem, reason=reason)
        except _TRANSPORT_ERRORS as error:
            problem = str(error) or type(error).__name__
        finally:
            with self._lock:
                self._request_count -= 1
            if self._is_closed:
                self.close()
        self._avoid_until[url] = time.monotonic() + AVOID_S
        raise Unavailable(f"{url}: {problem}")

    def _send(self, url: str, request: _Request, answering: threading.Event) -> httpcore.Response:
        path, content, token, ca = request
        scheme, _, rest = url.rstrip("/").partition("://")
        # Set here because httpcore leaves the brackets out of an IPv6 host.
        host = rest.partition("/")[0]
        headers = [("Content-Type", "application/json")]
        if token:
            headers.append(("Authorization", f"Bearer {token}"))
        is_protected = bool(token or ca)

        def send(is_node: bool) -> httpcore.Response:
            name = SERVER_NAME if is_node and is_protected else None
            with self._pool(ca, is_node).stream(
                "POST",
                f"{'https' if name else scheme}://{rest}{path}",
                headers=[("Host", name or host), *headers],  # every node accepts SERVER_NAME
                content=content,
                extensions={"timeout": self._timeouts, "sni_hostname": name},
            ) as response:
                answering.set()
                response.read()
            return response

        if scheme != "https" and not (self.allows_plain(url) and is_loopback(host)):
            return send(is_node=True)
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
                    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # may be an intermediate
                if not is_node:
                    context.load_default_certs()
                    trust_system(context)
                self._pools[ca, is_node] = httpcore.ConnectionPool(
                    context, max_connections=None, keepalive_expiry=KEEPALIVE_S
                )
            return self._pools[ca, is_node]


def _error_of(response: httpcore.Response) -> tuple[str, str]:
    """The reason and message. A proxy's error page has no reason."""
    try:
        error = json.loads(response.content)["error"]
        return error["reason"], error["message"]
    except ValueError, LookupError, TypeError:
        return "", f"HTTP status {response.status}"
