"""Serves `/metrics` on its own threads, over plain HTTP or with TLS and a token."""

from __future__ import annotations

import logging
import ssl
import threading
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, make_wsgi_app

from tocsin_node.listening import listen

PATH = "/metrics"
CONNECTIONS_MAX = 32
IDLE_TIMEOUT_S = 5.0

log = logging.getLogger(__name__)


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

    Raises:
        OSError: the address cannot be used.
    """

    daemon_threads = True

    def __init__(
        self, address: str, registry: CollectorRegistry, protection: Protection | None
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
        self._slots = threading.BoundedSemaphore(CONNECTIONS_MAX)
        self._thread = threading.Thread(target=self.serve_forever, name="metrics", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Blocks until the listener has stopped."""
        self.shutdown()
        self.server_close()
        self._thread.join()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        # The handshake runs on the connection's thread, so a silent client delays no other.
        try:
            request.settimeout(IDLE_TIMEOUT_S)
            if self._protection is None:
                super().finish_request(request, client_address)
                return
            with self._protection.tls().wrap_socket(request, server_side=True) as secured:
                super().finish_request(secured, client_address)
        except OSError as error:
            log.debug("metrics request from %s failed: %s", client_address[0], error)
        finally:
            self._slots.release()

    def _respond(self, environ: Any, start_response: Any) -> Any:
        status, text = HTTPStatus.OK, "a bearer token with the monitor role is required"
        if environ["PATH_INFO"].rstrip("/") != PATH:
            status, text = HTTPStatus.NOT_FOUND, f"not found; metrics are at {PATH}"
        elif self._protection is not None:
            status = HTTPStatus(self._protection.authorize(environ.get("HTTP_AUTHORIZATION", "")))
        if status is HTTPStatus.OK:
            return self._metrics(environ, start_response)
        headers = [("Content-Type", "text/plain; charset=utf-8")]
        if status is HTTPStatus.UNAUTHORIZED:
            headers.append(("WWW-Authenticate", "Bearer"))
        start_response(f"{status.value} {status.phrase}", headers)
        return [f"{text}\n".encode()]


class _Handler(WSGIRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        """Requests are not logged."""
