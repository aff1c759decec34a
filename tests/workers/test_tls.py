"""Sign-on and the built-in workers accept the same certificates on every version of Python."""

import ipaddress
import json
import ssl
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
import urllib3
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.http_site import Site, reply
from tests.support.mailbox import mailbox
from tests.workers.test_notify import deliver
from tocsin import AttemptFailed, Unavailable
from tocsin._transport import oidc
from tocsin.cli.worker_http import _tls
from tocsin.errors import ConfigError
from tocsin.testing import run_handler
from tocsin.workers.http import AddressPolicy, run_http
from tocsin.workers.http_payload import HttpPayload
from tocsin.workers.kubernetes import Connection, accessible
from tocsin.workers.kubernetes_queues import Placement

PEM = serialization.Encoding.PEM


@pytest.fixture(
    autouse=True,
    params=[0, ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN],
    ids=["python3.11", "python3.13"],
)
def python_defaults(request, monkeypatch):
    def set_flags(module, name):
        create = getattr(module, name)

        def with_flags(*args, **kwargs):
            context = create(*args, **kwargs)
            context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | request.param
            return context

        monkeypatch.setattr(module, name, with_flags)

    set_flags(ssl, "create_default_context")
    set_flags(urllib3.connection, "create_urllib3_context")


def issue(path, issuer=None, address=None):
    """Writes a certificate without key usage, as `openssl req -x509` does, and its key."""
    key, now, day = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC), timedelta(days=1)
    name = x509.Name.from_rfc4514_string(f"CN={path.name}")
    issuer_name, issuer_key = issuer or (name, key)
    builder = x509.CertificateBuilder(issuer_name, name, key.public_key(), 1, now - day, now + day)
    extension = (
        x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))])
        if address
        else x509.BasicConstraints(ca=True, path_length=None)
    )
    signed = builder.add_extension(extension, critical=True).sign(issuer_key, hashes.SHA256())
    secret = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(signed.public_bytes(PEM) + secret)
    return name, key


def server_context(folder, signer, address="127.0.0.1"):
    issue(folder / "site", signer, address)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(folder / "site")
    return server


def call(folder, *, signer, tls, address="127.0.0.1"):
    with closing(Site(server_context(folder, signer, address))) as site:
        payload, policy = HttpPayload(url=site.url), AddressPolicy(allow_private=True)
        return run_handler(lambda ctx: run_http(ctx, payload, policy=policy, tls=tls)).result


def test_a_ca_without_key_usage_is_accepted(tmp_path, monkeypatch):
    root = issue(tmp_path / "root")
    assert call(tmp_path, signer=root, tls=_tls(tmp_path / "root", None, None))["status"] == 200
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "root"))
    assert call(tmp_path, signer=root, tls=None)["status"] == 200


def test_an_intermediate_ca_vouches_only_for_its_own_certificates(tmp_path):
    root = issue(tmp_path / "root")
    team = issue(tmp_path / "team", root)
    tls = _tls(tmp_path / "team", None, None)
    assert call(tmp_path, signer=team, tls=tls)["status"] == 200
    with pytest.raises(AttemptFailed, match="CERTIFICATE_VERIFY_FAILED"):
        call(tmp_path, signer=root, tls=tls)
    with pytest.raises(AttemptFailed, match="mismatch"):
        call(tmp_path, signer=team, tls=tls, address="127.0.0.2")


def fetch_from_provider(folder, server, ca):
    with closing(Site(server)) as site:
        site.default = reply(200, b"{}")
        oidc.fetch(site.url, ca_file=str(ca))
        return site.requests


def send_to(folder, url):
    (folder / "urls/team").mkdir(mode=0o700, parents=True, exist_ok=True)
    (folder / "urls/team/ops").write_text(url)
    deliver({"destination": "ops"}, destinations_dir=folder / "urls")


def send_to_chat(folder, server, ca):
    with closing(Site(server)) as site:
        send_to(folder, f"jsons://127.0.0.1:{site.port}/hook")
        return site.requests


def send_mail(folder, server, ca):
    with mailbox(tls=server) as (url, received):
        send_to(folder, f"{url}?from=tocsin@example.com&to=ops@example.com")
        return received


@pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")  # imported by Apprise
@pytest.mark.parametrize(
    ("connect", "variable"),
    [
        (fetch_from_provider, "SSL_CERT_FILE"),
        (send_to_chat, "REQUESTS_CA_BUNDLE"),
        (send_mail, "REQUESTS_CA_BUNDLE"),
        (send_mail, "SSL_CERT_FILE"),
    ],
)
def test_sign_on_and_destinations_accept_the_same_authorities(
    tmp_path, monkeypatch, connect, variable
):
    def trusting(name, signer):
        monkeypatch.setenv(variable, str(tmp_path / name))
        return connect(tmp_path, server_context(tmp_path, signer), tmp_path / name)

    root = issue(tmp_path / "root")
    team = issue(tmp_path / "team", root)
    assert len(trusting("root", root)) == 1
    assert len(trusting("team", team)) == 1
    with pytest.raises((AttemptFailed, Unavailable), match="CERTIFICATE_VERIFY_FAILED"):
        trusting("team", root)


def call_url(folder, server, ca):
    with closing(Site(server)) as site:
        payload, policy = HttpPayload(url=site.url), AddressPolicy(allow_private=True)
        run_handler(lambda ctx: run_http(ctx, payload, policy=policy))
        return site.requests


def sign_in(folder, server, ca):
    return fetch_from_provider(folder, server, ca="")


@pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")
@pytest.mark.parametrize("connect", [call_url, sign_in, send_to_chat, send_mail])
def test_the_systems_authorities_are_trusted_although_python_has_its_own(
    tmp_path, monkeypatch, connect
):
    company, stranger = issue(tmp_path / "company"), issue(tmp_path / "stranger")
    bundles = tmp_path / "absent", tmp_path / "company"
    monkeypatch.setattr("tocsin._transport.tls.SYSTEM_BUNDLES", bundles)
    for variable in "SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE":
        monkeypatch.delenv(variable, raising=False)
    assert len(connect(tmp_path, server_context(tmp_path, company), None)) == 1
    with pytest.raises((AttemptFailed, Unavailable), match="CERTIFICATE_VERIFY_FAILED"):
        connect(tmp_path, server_context(tmp_path, stranger), None)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "stranger"))
    with pytest.raises((AttemptFailed, Unavailable), match="CERTIFICATE_VERIFY_FAILED"):
        connect(tmp_path, server_context(tmp_path, company), None)


def test_a_given_authority_replaces_the_systems(tmp_path, monkeypatch):
    company = issue(tmp_path / "company")
    issue(tmp_path / "team")
    monkeypatch.setattr("tocsin._transport.tls.SYSTEM_BUNDLES", [tmp_path / "company"])
    monkeypatch.delenv("SSL_CERT_FILE")
    with pytest.raises(AttemptFailed, match="CERTIFICATE_VERIFY_FAILED"):
        call(tmp_path, signer=company, tls=_tls(tmp_path / "team", None, None))


def start_kubernetes_worker(folder, server, ca):
    """Runs the worker's first check. Returns the requests that reached the API server."""
    with closing(Site(server)) as site:
        site.default = reply(200, b"{}")
        cluster = {"server": site.url.rstrip("/"), "certificate-authority": str(ca)}
        config = {
            "current-context": "a",
            "contexts": [{"name": "a", "context": {"cluster": "a"}}],
            "clusters": [{"name": "a", "cluster": cluster}],
        }
        (folder / "kubeconfig").write_text(json.dumps(config))
        accessible(Connection(folder / "kubeconfig"), {"default": Placement("jobs")})
        return site.requests


def test_the_kubernetes_worker_starts_only_with_a_trusted_certificate(tmp_path):
    root = issue(tmp_path / "root")
    team = issue(tmp_path / "team", root)
    assert start_kubernetes_worker(tmp_path, server_context(tmp_path, root), tmp_path / "root")
    assert start_kubernetes_worker(tmp_path, server_context(tmp_path, team), tmp_path / "team")
    with pytest.raises(ConfigError, match="CERTIFICATE_VERIFY_FAILED"):
        start_kubernetes_worker(tmp_path, server_context(tmp_path, root), tmp_path / "team")
    misnamed = server_context(tmp_path, team, "127.0.0.2")
    with pytest.raises(ConfigError, match="mismatch"):
        start_kubernetes_worker(tmp_path, misnamed, tmp_path / "team")
