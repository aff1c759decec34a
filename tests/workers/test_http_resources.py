"""An HTTP attempt releases its threads, sockets and memory, however it ends."""

import contextlib
import gc
import socket
import threading
import tracemalloc

import pytest

from tests.support.api import until
from tests.support.http_jobs import LOCAL, call
from tests.support.http_site import reply
from tocsin import AttemptFailed, Cancelled, LeaseLost
from tocsin.testing import run_handler
from tocsin.workers.http import run_http
from tocsin.workers.http_payload import HttpPayload

MIB = 1024 * 1024


@pytest.fixture
def sockets(monkeypatch):
    """Every socket that a request's thread creates."""
    created, create = [], socket.socket.__init__

    def recorded(self, *args, **kwargs):
        create(self, *args, **kwargs)
        if threading.current_thread().name == "tocsin-request":
            created.append(self)

    monkeypatch.setattr(socket.socket, "__init__", recorded)
    return created


def no_request_runs():
    return all(thread.name != "tocsin-request" for thread in threading.enumerate())


@pytest.mark.parametrize("cause", [Cancelled, LeaseLost])
@pytest.mark.parametrize("stage", ["connect", "handshake", "response"])
async def test_a_stop_ends_the_thread_and_closes_the_sockets(sockets, stage, cause):
    with contextlib.ExitStack() as stack:
        address = stack.enter_context(
            socket.create_server(("127.0.0.1", 0), backlog=0)
        ).getsockname()
        if stage == "connect":  # With a full backlog, the kernel ignores further connections.
            stack.enter_context(socket.create_connection(address))
        url = f"{'https' if stage == 'handshake' else 'http'}://127.0.0.1:{address[1]}"

        def handle(context):
            def stop():
                while not threading.Event().wait(0.05) and not sockets:
                    pass
                context.control.stop(cause("stop"))

            threading.Thread(target=stop, daemon=True).start()
            run_http(context, HttpPayload(url=url, timeout_s=None), policy=LOCAL)

        with pytest.raises(cause):
            run_handler(handle)
        await until(no_request_runs)
        assert {each.fileno() for each in sockets} == {-1}


@pytest.mark.parametrize("end", ["success", "status", "cut", "timeout"])
async def test_a_response_is_freed_without_the_garbage_collector(site, end):
    length = {} if end in ("success", "status") else {"Content-Length": str(2 * MIB)}
    answer = reply(500 if end == "status" else 200, bytes(MIB - 1), **length)

    def respond(request):
        answer(request)
        if end == "timeout":
            request.rfile.read()
        request.close_connection = True

    site.default = respond
    payload = HttpPayload(url=site.url, timeout_s=0.1 if end == "timeout" else 30)

    def handle(context):
        with contextlib.suppress(AttemptFailed):
            run_http(context, payload, policy=LOCAL)

    run_handler(handle)
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(3):
            run_handler(handle)
        await until(no_request_runs)
        assert tracemalloc.get_traced_memory()[0] < MIB
    finally:
        tracemalloc.stop()
        gc.enable()


def test_a_quiet_connection_is_probed_after_a_minute(site, sockets):
    def report(request):
        idle_s = sockets[-1].getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        enabled = sockets[-1].getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        reply(200, b"%d %d" % (enabled, idle_s))(request)

    site.default = report
    assert call({"url": site.url})["body"] == "1 60"
