"""Runs the web application on a socket, with certificates that are reloaded while it runs."""

from __future__ import annotations

import asyncio
import contextlib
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
from tocsin_node.runtime.tasks import essential
from tocsin_node.security.certs import CertificateError
from tocsin_node.security.reloading import NodeCertificates, Reloaded
from tocsin_node.security.settling import read_settled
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
    server = _Server(config)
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


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield  # The caller of `serving` decides when to stop.


class _BrowserCertificate(Reloaded[ssl.SSLContext]):
    def __init__(self, cert: Path, key: Path) -> None:
        self._files = cert, key
        self._content: list[bytes] = []
        super().__init__("the web certificate and key", read_settled(self._load, CertificateError))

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
