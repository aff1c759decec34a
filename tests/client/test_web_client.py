"""The blocking client of the web processes."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor

from tocsin._transport.web import WebClient


def test_a_request_that_connects_after_close_leaves_no_connection_open(monkeypatch):
    connecting, closed, connect = threading.Event(), threading.Event(), socket.create_connection
    sockets = []

    def connect_late(*arguments, **options):
        connecting.set()
        assert closed.wait(30)
        sockets.append(connect(*arguments, **options))
        return sockets[-1]

    monkeypatch.setattr(socket, "create_connection", connect_late)
    web = WebClient(30)
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as threads:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        answer = threads.submit(web.post, url, "/", {}, token="", ca="")
        assert connecting.wait(30)
        web.close()
        closed.set()
        with server.accept()[0] as peer:
            peer.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n7")
            assert answer.result(30) == 7
    assert [each.fileno() for each in sockets] == [-1]
