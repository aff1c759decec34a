"""Runs the web application on a socket, with certificates that are reloaded while it runs."""

import asyncio
import contextlib
import functools
import signal
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import uvicorn
from starlette.applications import Starlette

from tocsin._transport.credentials import SERVER_NAME
from tocsin_node.runtime.listening import listen
from tocsin_node.runtime.tasks import essential, keep_running
from tocsin_node.security.certs import CertificateError
from tocsin_node.security.reloading import NodeCertificates, Reloaded
from tocsin_node.security.settling import read_settled
from tocsin_node.web import optional_tls
from tocsin_node.web.app import create_app
from tocsin_node.web.settings import Settings

STOP_GRACE_S = 1
CONNECTIONS_MAX = 4096


class StartError(Exception):
    """The address or the certificate cannot be used."""


async def run(settings: Settings, on_ready: Callable[[Starlette], object]) -> None:
    """Serves until SIGTERM or SIGINT. Raises StartError."""
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    async with serving(settings, on_fatal=lambda _: stop.set()) as app:
        on_ready(app)
        await stop.wait()


@contextlib.asynccontextmanager
async def serving(
    settings: Settings, *, on_fatal: Callable[[Exception], object] = lambda _: None
) -> AsyncIterator[Starlette]:
    """Serves on the running event loop until the block ends. Raises StartError.

    If the HTTP server fails, `on_fatal` is called, and leaving the block raises the exception.
    """
    app, files = create_app(settings), settings.browser_certificate
    try:
        browser = _BrowserCertificate(*files) if files else None
        listener = listen(settings.listen)
    except CertificateError as error:
        raise StartError(str(error)) from error
    except OSError as error:
        raise StartError(f"cannot listen on {settings.listen}: {error.strerror}") from error
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    config = uvicorn.Config(
        app,
        ws="none",
        lifespan="on",
        log_config=None,
        log_level="error",
        access_log=False,
        server_header=False,
        proxy_headers=False,
        limit_concurrency=CONNECTIONS_MAX,
        timeout_keep_alive=30,
        timeout_graceful_shutdown=STOP_GRACE_S,
    )
    config.load()
    config.ssl = _tls(settings.certificates, browser) if settings.tls else None
    server, node = _Server(config), settings.certificates
    if node is not None and not settings.tls:
        server.optional_tls = _tls(node, None)
    polls = [each.follow() for each in (settings.certificates, browser) if each]
    task = essential(server.serve([listener]), "serving HTTP", on_fatal)
    try:
        yield app
    finally:
        for poll in polls:
            poll.cancel()
        server.should_exit = True
        with listener:
            await task
            if server.is_accepting:  # uvicorn skips its shutdown if it is stopped while it starts
                await server.shutdown()


class _Server(uvicorn.Server):
    optional_tls: ssl.SSLContext | None = None  # for clients that ask for it on a plain port
    _accepting: asyncio.Task[None] | None = None

    @property
    def is_accepting(self) -> bool:
        return self._accepting is not None and not self._accepting.done()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        if (context := self.optional_tls) is None or not sockets:
            await super().startup(sockets)
            return
        await super().startup([])
        protocol: Any = self.config.http_protocol_class
        create = functools.partial(
            protocol,
            config=self.config,
            server_state=self.server_state,
            app_state=self.lifespan.state,
        )
        sockets[0].listen(self.config.backlog)
        accept = functools.partial(optional_tls.accept, sockets[0], create, context)
        self._accepting = keep_running(accept, "accepting web connections")

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        if self._accepting is not None and self._accepting.cancel():
            await asyncio.wait([self._accepting])
        connections: set[Any] = self.server_state.connections
        for each in list(connections):
            # Closing a TLS connection would wait for its client, which does not read while idle.
            if each.scheme == "https" and (each.cycle is None or each.cycle.response_complete):
                each.transport.abort()
        await super().shutdown(sockets)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield  # The caller of `serving` decides when to stop.


class _BrowserCertificate(Reloaded[ssl.SSLContext]):
    def __init__(self, cert: Path, key: Path) -> None:
        self._files = cert, key
        self._content: list[bytes] = []
        first = read_settled(self._load, CertificateError)
        super().__init__("the web certificate and key", first, cert, key)

    def _load(self) -> ssl.SSLContext:
        cert, key = self._files
        try:
            content = [cert.read_bytes(), key.read_bytes()]
            if content == self._content:
                return self.current
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(cert, key, password="")
        except OSError as error:
            raise CertificateError(f"cannot use certificate {cert} with {key}: {error}") from error
        self._content = content
        return context


def _tls(node: NodeCertificates | None, browser: _BrowserCertificate | None) -> ssl.SSLContext:
    """Tocsin's own clients ask for SERVER_NAME, and get the certificate that they can verify."""

    def choose(connection: Any, name: str | None, _: object) -> None:
        if node is not None and (browser is None or name == SERVER_NAME):
            connection.context = node.current.https
        elif browser is not None:
            connection.context = browser.current

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sni_callback = choose
    return context
