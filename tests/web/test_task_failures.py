"""The web process ends when its HTTP server fails, so that the node starts it again."""

import asyncio
import socket

import pytest

from tocsin_node.web import serving
from tocsin_node.web.settings import Settings


async def test_a_failed_http_server_ends_the_process(monkeypatch):
    async def serve(self, sockets):
        raise KeyError("bug")

    monkeypatch.setattr(serving._Server, "serve", serve)
    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", lambda *_: None)
    monkeypatch.setattr(serving, "listen", lambda _: socket.create_server(("127.0.0.1", 0)))
    async with asyncio.timeout(30) as timeout:
        with pytest.raises(KeyError):
            await serving.run(Settings(endpoints={}, listen=""), lambda app: None)
    assert not timeout.expired()
