"""Node certificates from an intermediate CA."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.api import config, create, running
from tocsin import AsyncClient
from tocsin._transport import credentials
from tocsin._transport.web import WebClient
from tocsin_node.security import certs


def authority(name, key, issuer, issuer_key):
    subject, identifier = certs._subject(name), x509.AuthorityKeyIdentifier.from_issuer_public_key
    usage = x509.KeyUsage(*[False] * 5, True, True, False, False)  # signs certificates and CRLs
    return (
        certs._builder(key.public_key(), subject, certs._subject(issuer), certs._validity(30))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(identifier(issuer_key.public_key()), critical=False)
        .sign(issuer_key, hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )


def issue(folder, name, root_key, nodes):
    """Writes an intermediate CA, without its root, and certificates from it."""
    key = ec.generate_private_key(ec.SECP256R1())
    folder.mkdir(exist_ok=True)
    (folder / "ca.crt").write_bytes(authority(name, key, "company", root_key))
    (folder / "ca.key").write_bytes(certs._key_pem(key))
    for node in nodes:
        files = certs.node_files(folder, node)
        made = certs.Authority(folder).issue(certs.NodeName("test", node), days=9, hosts=[])
        files.key.write_bytes(made[0])
        files.cert.write_bytes(made[1])


async def test_an_intermediate_ca_is_the_trust_anchor_of_nodes_and_clients(tmp_path):
    settings = config(tmp_path, 3, secured=True)
    issue(settings.certs_dir, "cron", ec.generate_private_key(ec.SECP256R1()), settings.node_ids)
    path, ca = tmp_path / "admin.cred", (settings.certs_dir / "ca.crt").read_text()
    credentials.write(path, replace(credentials.read(path), ca=ca), replace=True)
    async with running(settings) as cluster, AsyncClient(credentials=path) as client:
        await create(cluster.stubs[(await cluster.followers())[0]], "forwarded")
        assert (await client.get_job("forwarded")).name == "default/forwarded"


async def test_the_log_client_accepts_an_intermediate_ca(tmp_path):
    issue(tmp_path, "cron", ec.generate_private_key(ec.SECP256R1()), ["n1"])
    loaded = certs.load(
        certs.node_files(tmp_path, "n1"), certs.NodeName("test", "n1"), for_api=True
    )

    async def answer(reader, writer):
        with closing(writer):
            await reader.readuntil(b"{}")
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n[1]")

    async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=loaded.https) as server:
        url, ca = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}", loaded.pem.ca.decode()
        with closing(WebClient(20)) as client:
            assert await asyncio.to_thread(client.post, url, "/", {}, token="", ca=ca) == [1]


def test_another_intermediate_of_the_same_root_cannot_issue_a_node(tmp_path):
    root_key = ec.generate_private_key(ec.SECP256R1())
    for name in ("cron", "mail"):
        issue(tmp_path / name, name, root_key, ["n1"])
    other = certs.node_files(tmp_path / "mail", "n1")
    other.cert.write_bytes(other.cert.read_bytes() + other.ca.read_bytes())
    files = replace(other, ca=tmp_path / "cron/ca.crt")
    with pytest.raises(certs.CertificateError, match="does not verify"):
        certs.load(files, certs.NodeName("test", "n1"), for_api=True)
