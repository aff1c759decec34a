"""Certificates made without Tocsin, from the table in docs/operations/certificates.md."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from tests.support.api import config, running
from tocsin import AsyncClient, Job
from tocsin._transport import credentials


def issue(name, key, issuer_key, *extensions):
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string("CN=issuer"),
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - timedelta(hours=1),
        not_valid_after=now + timedelta(days=90),
    )
    identifiers = (
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()),
    )
    for extension in (*extensions, *identifiers):
        builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints))
    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(Encoding.PEM)


async def test_a_cluster_runs_on_certificates_of_another_issuer(tmp_path):
    settings = config(tmp_path, 3, secured=True)
    folder, ca_key = settings.certs_dir, rsa.generate_private_key(65537, 2048)
    signs_certificates = x509.KeyUsage(*[False] * 5, True, *[False] * 3)
    ca = issue("issuer", ca_key, ca_key, x509.BasicConstraints(True, None), signs_certificates)
    (folder / "ca.crt").write_bytes(ca)
    (folder / "ca.key").unlink(missing_ok=True)
    usage = x509.ExtendedKeyUsage(
        [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    )
    for node in settings.node_ids:
        key = rsa.generate_private_key(65537, 2048)
        uri = x509.UniformResourceIdentifier(f"tocsin://test/node/{node}")
        names = x509.SubjectAlternativeName([uri, x509.DNSName("node.tocsin.invalid")])
        (folder / f"{node}.crt").write_bytes(issue("server", key, ca_key, names, usage))
        pem = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
        (folder / f"{node}.key").write_bytes(pem)
    admin = tmp_path / "admin.cred"
    credentials.write(admin, replace(credentials.read(admin), ca=ca.decode()), replace=True)

    async with running(settings) as cluster:
        follower = (await cluster.followers())[0]
        async with AsyncClient(cluster.stubs[follower].address, credentials=admin) as client:
            assert (await client.create_job(Job(name="a", handler="h"))).name == "default/a"
