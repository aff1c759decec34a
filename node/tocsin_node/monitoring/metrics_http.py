"""Serves `/metrics` and the health probes on its own threads, over plain HTTP or TLS."""

import contextlib
import logging
import socket
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, make_wsgi_app

from tocsin_node.runtime.listening import listen

PATH = "/metrics"
CONNECTIONS_MAX = 64
IDLE_TIMEOUT_S = 5.0

log = logging.getLogger("tocsin_node.metrics_http")


@dataclass(frozen=True)
class Protection:
    """What a listener beyond loopback requires. Both functions run on the listener's threads.

    Attributes:
        tls: returns the context for a new connection.
        authorize: maps an Authorization header to the status 200, 401 or 403.
    """

    tls: Callable[[], ssl.SSLContext]
    authorize: Callable[[str], int]


class MetricsServer(ThreadingMixIn, WSGIServer):
    """Listens from its creation until `close`.

    Args:
        probes: by path; each returns why it fails, or an empty string. They need no token.

    Raises:
        OSError: the address cannot be used.
    """

    daemon_threads = True

    def __init__(
        self,
        address: str,
        registry: CollectorRegistry,
        protection: Protection | None,
        probes: Mapping[str, Callable[[], str]],
    ) -> None:
        listener = listen(address)
        super().__init__(listener.getsockname(), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.server_name, self.server_port = listener.getsockname()[:2]
        self.setup_environ()
        self.set_app(self._respond)
        self._metrics = make_wsgi_app(registry)
        self._protection = protection
        self._probes = probes
        self._connections: dict[socket.socket, str] = {}  # peer addresses, oldest first
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self.serve_forever, name="metrics", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Blocks until the listener has stopped."""
        self.shutdown()
        self.server_close()
        self._thread.join()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """At the limit, drops the busiest peer's oldest connection, so that probes still get in."""
        with self._lock:
            self._connections[request] = client_address[0]
            if len(self._connections) > CONNECTIONS_MAX:
                counts = Counter(self._connections.values())
                dropped = max(self._connections, key=lambda each: counts[self._connections[each]])
                del self._connections[dropped]
                with contextlib.suppress(OSError):
                    dropped.shutdown(socket.SHUT_RDWR)
        return True

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            self._connections.pop(request, None)
        super().shutdown_request(request)

    def finish_request(self, request: Any, client_address: Any) -> None:
        # The handshake runs on the connection's thread, so a silent client delays no other.
        try:
            request.settimeout(IDLE_TIMEOUT_S)
            if self._protection is None:
                super().finish_request(request, client_address)
                return
            # Wrapping detaches a socket, and the original is needed to drop the connection.
            with (
                request.dup() as copy,
                self._protection.tls().wrap_socket(copy, server_side=True) as secured,
            ):
                super().finish_request(secured, client_address)
        except OSError as error:
            log.debug("metrics request from %s failed: %s", client_address[0], error)

    def _respond(self, environ: Any, start_response: Any) -> Any:
        path, status = environ["PATH_INFO"].rstrip("/"), HTTPStatus.OK
        if path in self._probes:
            failure = self._probes[path]()
            status, text = (HTTPStatus.SERVICE_UNAVAILABLE, failure) if failure else (status, "ok")
        elif path != PATH:
            status, text = HTTPStatus.NOT_FOUND, f"not found; metrics are at {PATH}"
        else:
            if self._protection is not None:
                header = environ.get("HTTP_AUTHORIZATION", "")
                status = HTTPStatus(self._protection.authorize(header))
            if status is HTTPStatus.OK:
                return self._metrics(environ, start_response)
            text = "a bearer token with the monitor role is required"
        headers = [("Content-Type", "text/plain; charset=utf-8")]
        if status is HTTPStatus.UNAUTHORIZED:
            headers.append(("WWW-Authenticate", "Bearer"))
        start_response(f"{status.value} {status.phrase}", headers)
        return [f"{text}\n".encode()]


class _Handler(WSGIRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        """Requests are not logged."""
