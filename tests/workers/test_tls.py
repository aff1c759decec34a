"""The built-in workers accept the same certificates on every version of Python."""

import ipaddress
import ssl
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.http_site import Site
from tocsin import AttemptFailed
from tocsin.cli.worker_http import _tls
from tocsin.testing import run_handler
from tocsin.workers.http import AddressPolicy, run_http
from tocsin.workers.http_payload import HttpPayload

PEM = serialization.Encoding.PEM


@pytest.fixture(
    autouse=True,
    params=[0, ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN],
    ids=["python3.11", "python3.13"],
)
def python_defaults(request, monkeypatch):
    create = ssl.create_default_context

    def with_flags(*args, **kwargs):
        context = create(*args, **kwargs)
        context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | request.param
        return context

    monkeypatch.setattr(ssl, "create_default_context", with_flags)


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


def call(folder, *, signer, tls, address="127.0.0.1"):
    issue(folder / "site", signer, address)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(folder / "site")
    with closing(Site(server)) as site:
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
