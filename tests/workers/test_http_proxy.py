"""Proxies and client certificates, against loopback servers."""

import contextlib
import select
import socket
import ssl

import pytest

from tests.support.http_jobs import WITHIN, call, failure
from tests.support.http_site import Site, reply, self_signed
from tocsin.cli.worker_http import _tls
from tocsin.workers._addresses import matches_host
from tocsin.workers.http import AddressPolicy, Proxy

pytestmark = pytest.mark.usefixtures("dns")
NAMED = AddressPolicy(hosts=["*.example"])


def tunnel_to(site):
    """Answers CONNECT with a tunnel to this site, whatever the request names."""

    def answer(request):
        request.close_connection = True
        with socket.create_connection(("127.0.0.1", site.port)) as target:
            request.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            other = {target: request.connection, request.connection: target}
            while (ready := select.select(list(other), [], [], WITHIN)[0]) and (
                data := ready[0].recv(65536)
            ):
                other[ready[0]].sendall(data)

    return answer


def test_a_request_goes_through_a_proxy_on_a_private_address(site):
    proxy = Proxy(site.url.replace("//", "//ann:p%40ss@"))
    call({"url": "http://app.example/a?b"}, proxy=proxy, policy=NAMED)
    ((_, target, headers, _),) = site.requests
    assert (target, headers["Host"]) == ("http://app.example/a?b", "app.example")
    assert headers["Proxy-Authorization"] == "Basic YW5uOnBAc3M="


@pytest.mark.parametrize("secure_proxy", [False, True])
def test_https_with_a_client_certificate_through_a_tunnel(tmp_path, secure_proxy):
    pem, server = self_signed(tmp_path)
    server.verify_mode = ssl.CERT_REQUIRED
    with (
        contextlib.closing(Site(server)) as site,
        contextlib.closing(Site(server if secure_proxy else None)) as proxy,
    ):
        proxy.default = tunnel_to(site)
        options = {"proxy": Proxy(proxy.url.replace("//", "//a:b@")), "tls": _tls(pem, pem, None)}
        assert call({"url": site.url}, **options)["body"] == "ok"
        assert proxy.requests[0][:2] == ("CONNECT", f"127.0.0.1:{site.port}")
        assert "Proxy-Authorization" not in site.requests[0][2]
        assert (
            failure({"url": "https://wrong.example"}, policy=NAMED, **options).kind == "tls-failed"
        )
        assert failure({"url": site.url}, tls=_tls(pem, None, None)).retryable
        assert len(site.requests) == 1


def test_each_target_and_redirect_is_checked_before_the_proxy_sees_it(site, dns):
    dns.update({"good.example": ["127.0.0.1"], "mixed.example": ["127.0.0.1", "::1"]})
    site.default = reply(302, Location="http://mixed.example/")
    proxy = Proxy(site.url)
    for host in ("mixed", "good"):
        payload = {"url": f"http://{host}.example/", "redirects_max": 3}
        assert failure(payload, proxy=proxy).kind == "address-refused"
    assert "--allow-host" in str(failure({"url": "http://unknown.example/"}, proxy=proxy))
    assert [each[1] for each in site.requests] == ["http://good.example/"]


def test_a_bypassed_host_is_called_directly_and_checked(site):
    proxy = Proxy(site.url, bypass=["127.0.0.1"])
    call({"url": site.url}, proxy=proxy)
    assert failure({"url": site.url}, proxy=proxy, policy=AddressPolicy()).kind == "address-refused"
    assert [each[1] for each in site.requests] == ["/"]


def test_proxy_variables_are_ignored(site, monkeypatch):
    monkeypatch.setenv("http_proxy", site.url)
    monkeypatch.setenv("no_proxy", "")
    call({"url": site.url})
    assert site.requests[0][1] == "/"


def test_proxy_failures_are_retryable(site):
    site.default = reply(407)
    for url in (site.url, "http://unknown.example"):
        failed = failure({"url": "https://app.example"}, proxy=Proxy(url), policy=NAMED)
        assert (failed.kind, failed.retryable) == ("proxy-failed", True)


@pytest.mark.parametrize("url", ["proxy:3128", "socks5://a:hunter2@b", "http://a:hunter2/x@b"])
def test_an_invalid_proxy_url_is_not_quoted(url):
    with pytest.raises(ValueError, match="expected http") as caught:
        Proxy(url)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("host", ["badexample", "a.example.net", "::1%a.example"])
def test_a_wildcard_matches_only_subdomains(host):
    assert not matches_host(host, ["*.example"])
