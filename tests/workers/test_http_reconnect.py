"""When an attempt sends its request on a second connection."""

import contextlib
import select
import socket
import ssl
import struct
import threading

import pytest

from tests.support.http_jobs import WITHIN, call, failure
from tests.support.http_site import Site, reply, self_signed
from tests.workers.test_notify import deliver
from tocsin import AttemptFailed
from tocsin.workers import _http_transport

LAST = 3


@pytest.mark.parametrize(("is_secure", "is_unread"), [(False, False), (True, False), (False, True)])
def test_a_connection_that_a_reloading_server_drops_is_replaced(
    tmp_path, monkeypatch, run_log, is_secure, is_unread
):
    monkeypatch.setattr(_http_transport, "EARLY_RESET_S", WITHIN)
    pem, tls = self_signed(tmp_path)
    connect = _http_transport.start_connecting

    def reach_the_old_process(new, address):
        monkeypatch.setattr(_http_transport, "start_connecting", connect)
        with socket.create_server(("127.0.0.1", 0)) as old:
            connect(new, old.getsockname())
            accepted, _ = old.accept()
        if is_unread:
            threading.Thread(target=close_on_arrival, args=[accepted]).start()
        else:
            accepted.close()
            select.select([new], [], [], WITHIN)

    def close_on_arrival(accepted):
        with accepted:
            accepted.recv(1, socket.MSG_PEEK)

    monkeypatch.setattr(_http_transport, "start_connecting", reach_the_old_process)
    with contextlib.closing(Site(tls if is_secure else None)) as site:
        payload = {"url": site.url, "method": "PUT" if is_unread else "POST", "body": "data"}
        call(payload, attempt=1 if is_unread else LAST, tls=ssl.create_default_context(cafile=pem))
    assert [body for *_, body in site.requests] == [b"data"]
    (line,) = run_log
    assert line.startswith(f"{payload['method']} {site.url}: sending it again, because ")


def reset(request):
    request.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    request.connection.close()
    request.close_connection = True


@pytest.mark.parametrize(("method", "sent"), [("POST", 1), ("PATCH", 1), ("PUT", 2), ("GET", 2)])
def test_after_an_early_reset_only_an_idempotent_request_is_sent_again(
    site, monkeypatch, run_log, method, sent
):
    monkeypatch.setattr(_http_transport, "EARLY_RESET_S", WITHIN)
    site.default = reset
    assert failure({"url": site.url, "method": method}).retryable
    assert len(site.requests) == sent
    assert sum("sending it again" in line for line in run_log) == sent - 1


@pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")  # imported by Apprise
@pytest.mark.parametrize("way", ["webhook", "destination"])
def test_a_notification_is_sent_once_in_an_attempt(site, dns, tmp_path, monkeypatch, way):
    monkeypatch.setattr(_http_transport, "EARLY_RESET_S", WITHIN)
    site.default = reset
    (tmp_path / "team").mkdir()
    (tmp_path / "team" / "chat").write_text(f"json://127.0.0.1:{site.port}?retry=1&wait=0")
    with pytest.raises(AttemptFailed) as caught:
        deliver({way: {"url": site.url} if way == "webhook" else "chat"}, destinations_dir=tmp_path)
    assert (caught.value.retryable, len(site.requests)) == (True, 1)


def test_a_redirect_is_noted(site, run_log):
    site.answers["/"] = reply(307, Location="/new?key=1")
    call({"url": site.url, "method": "POST", "redirects_max": 1})
    assert run_log == [f"POST {site.url} returned 307; sending POST {site.url}/new\n"]


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize(
    ("resets", "attempt", "early_s"),
    [(False, 1, WITHIN), (True, LAST, WITHIN), (True, 1, 0)],
    ids=["closed", "reset at the last attempt", "reset late"],
)
def test_a_request_that_was_read_is_not_sent_again(
    tmp_path, monkeypatch, *, is_secure, resets, attempt, early_s
):
    monkeypatch.setattr(_http_transport, "EARLY_RESET_S", early_s)
    pem, tls = self_signed(tmp_path)

    def hang_up(request):
        linger = struct.pack("ii", resets, 0)
        request.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        request.connection.close()
        request.close_connection = True

    with contextlib.closing(Site(tls if is_secure else None)) as site:
        site.default = hang_up
        assert failure(
            {"url": site.url}, attempt=attempt, tls=ssl.create_default_context(cafile=pem)
        ).retryable
    assert len(site.requests) == 1
