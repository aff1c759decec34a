"""Certificates of a cluster's nodes: one authority per cluster, one certificate per node.

Peers identify a node by the URI in its certificate, tocsin://<cluster id>/node/<node id>. Tocsin's
clients verify the DNS name node.tocsin.invalid, so addresses can change without new certificates.
The node's hosts are included for other clients, such as Prometheus.
"""

import contextlib
import datetime
import ipaddress
import secrets
import ssl
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.backends import openssl  # noqa: F401 - or the first signature loads it
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tocsin._durable import make_folder, write_private
from tocsin._platform.files import lock as lock_file
from tocsin._transport.credentials import SERVER_NAME
from tocsin_node.clock import HostClock

DAYS = 825
DAYS_MAX = 3650
CA_DAYS = 3650
RENEW_AFTER = 0.8  # of a certificate's lifetime
# Hosts whose clocks differ a little accept a certificate made a moment ago.
BACKDATED = datetime.timedelta(minutes=5)
# A node logs a warning at startup if its certificate expires within this time.
EXPIRY_NOTICE = datetime.timedelta(days=30)

CA_CERT = "ca.crt"
CA_KEY = "ca.key"
LOCK = "lock"


class CertificateError(Exception):
    """A certificate or key that cannot be made or used; the message is one line with the reason."""


@dataclass(frozen=True)
class TlsFiles:
    """PEM files of one node: the cluster's authority, the node's certificate, and its key."""

    ca: Path
    cert: Path
    key: Path


@dataclass(frozen=True)
class NodeName:
    """The cluster and node that a certificate identifies."""

    cluster_id: str
    node_id: str

    def __str__(self) -> str:
        return f"tocsin://{self.cluster_id}/node/{self.node_id}"

    @classmethod
    def parse(cls, uri: str) -> NodeName | None:
        parts = uri.split("/")
        if len(parts) != 5 or parts[:2] != ["tocsin:", ""] or parts[3] != "node":
            return None
        return cls(parts[2], parts[4]) if parts[2] and parts[4] else None


@dataclass(frozen=True)
class Pem:
    """The content of a node's `TlsFiles`."""

    ca: bytes
    cert: bytes
    key: bytes = field(repr=False)


@dataclass(frozen=True)
class Lifetime:
    """The period in which a certificate is valid."""

    start: datetime.datetime
    end: datetime.datetime

    @classmethod
    def of(cls, certificate: x509.Certificate) -> Lifetime:
        return cls(certificate.not_valid_before_utc, certificate.not_valid_after_utc)

    def has_ended(self) -> bool:
        return _utc_now() > self.end

    def needs_renewal(self) -> bool:
        return _utc_now() >= self.start + (self.end - self.start) * RENEW_AFTER


@dataclass(frozen=True)
class Loaded:
    """A node's validated files.

    Attributes:
        peers: the result of `contexts`.
        https: a server context that asks for no client certificate.
        lifetimes: of the "node" certificate, and of the "ca" that expires first.
    """

    pem: Pem
    peers: tuple[ssl.SSLContext, ssl.SSLContext]
    https: ssl.SSLContext
    lifetimes: Mapping[str, Lifetime]


class Authority:
    """The CA in a folder with ca.crt and ca.key. It signs in memory and writes no file.

    Raises:
        CertificateError: the files are missing, invalid or do not belong together.
    """

    def __init__(self, folder: Path, key_name: str = CA_KEY) -> None:
        key = _read_key(folder / key_name)
        self._bundle = x509.load_pem_x509_certificates(read_bundle(folder / CA_CERT))
        own = [each for each in self._bundle if each.public_key() == key.public_key()]
        if not own:
            raise CertificateError(f"{folder / key_name} is not the ECDSA key of {CA_CERT}")
        self._key, self._certificate = key, own[0]

    @property
    def bundle(self) -> bytes:
        """The content of ca.crt."""
        return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in self._bundle)

    @property
    def certificate(self) -> bytes:
        """This CA's own certificate, in PEM."""
        return self._certificate.public_bytes(serialization.Encoding.PEM)

    def extend_if_needed(self, days: int) -> bool:
        """Extends the CA if it is due for renewal or would expire within `days`.

        The key and name stay, so the old and new CA certificates verify the same nodes.
        """
        old = self._certificate
        if not Lifetime.of(old).needs_renewal() and old.not_valid_after_utc >= _validity(days)[1]:
            return False
        self._certificate = _authority(self._key, old.subject, _validity(CA_DAYS))
        self._bundle[self._bundle.index(old)] = self._certificate
        return True

    def issue(self, name: NodeName, *, days: int, hosts: Sequence[str]) -> tuple[bytes, bytes]:
        """A key and a certificate for a new node, in PEM."""
        if name.node_id == "ca":
            raise CertificateError("the node id ca is reserved for the certificate authority")
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = _node_certificate(
            key.public_key(), name, self._certificate, self._key, _validity(days), hosts=hosts
        )
        return _key_pem(key), certificate.public_bytes(serialization.Encoding.PEM)

    def rekey(self, path: Path, days: int) -> tuple[bytes, bytes]:
        """As `issue`, for the node and hosts in a certificate from any CA."""
        old = x509.load_pem_x509_certificate(read_bundle(path))
        if len(names := _names(old)) != 1:
            raise CertificateError(f"{path} is not a node certificate")
        return self.issue(names[0], days=days, hosts=_hosts(old))

    def reissue(self, path: Path, *, days: int, hosts: Sequence[str] | None = None) -> bytes:
        """A new certificate for the same node and key; by default also for the same hosts."""
        try:
            old = x509.load_pem_x509_certificate(path.read_bytes())
            old.verify_directly_issued_by(self._certificate)
            (name,) = _names(old)
        except OSError as error:
            raise CertificateError(f"{path} cannot be read: {error.strerror}") from error
        except (ValueError, InvalidSignature) as error:
            raise CertificateError(f"{path} is not a node certificate of this CA") from error
        new = _node_certificate(
            old.public_key(),
            name,
            self._certificate,
            self._key,
            _validity(days),
            hosts=hosts or _hosts(old),
        )
        return new.public_bytes(serialization.Encoding.PEM)


def new_key() -> bytes:
    """A private key in PEM."""
    return _key_pem(ec.generate_private_key(ec.SECP256R1()))


def _read_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), None)
    except OSError as error:
        raise CertificateError(f"{path} cannot be read: {error.strerror}") from error
    except (TypeError, ValueError) as error:
        raise CertificateError(f"{path} is invalid: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertificateError(f"{path} is not an ECDSA key")
    return key


def read_bundle(path: Path) -> bytes:
    """The certificates in a PEM file. Raises CertificateError."""
    try:
        return only_certificates(path.read_bytes())
    except OSError as error:
        raise CertificateError(f"{path} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise CertificateError(f"{path} is invalid: expected certificates in PEM") from error


def only_certificates(pem: bytes) -> bytes:
    """Drops everything else that a PEM file may hold, such as a private key."""
    found = x509.load_pem_x509_certificates(pem)
    return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in found)


def key_ids(bundle: bytes) -> frozenset[bytes]:
    """Identifies the CAs in a bundle by their keys, which a renewal keeps."""
    keys = (each.public_key() for each in x509.load_pem_x509_certificates(bundle))
    return frozenset(x509.SubjectKeyIdentifier.from_public_key(key).digest for key in keys)


def with_authority(bundle: bytes, key_file: Path) -> bytes:
    """Adds a CA certificate for a key, unless the bundle has one. Raises CertificateError."""
    key = _read_key(key_file)
    # TLS libraries look an issuer up by name, so two CAs must not share one.
    ca = _authority(key, _subject(f"tocsin CA {secrets.token_hex(8)}"), _validity(CA_DAYS))
    pem = ca.public_bytes(serialization.Encoding.PEM)
    return bundle if key_ids(pem) <= key_ids(bundle) else bundle + pem


def is_issued_by(certificate: bytes, bundle: bytes) -> bool:
    """Whether a CA in the bundle signed the certificate directly. Both are PEM."""
    with contextlib.suppress(ValueError):
        issued = x509.load_pem_x509_certificate(certificate)
        for ca in x509.load_pem_x509_certificates(bundle):
            with contextlib.suppress(ValueError, TypeError, InvalidSignature):
                issued.verify_directly_issued_by(ca)
                return True
    return False


def create(
    folder: Path,
    cluster_id: str,
    node_ids: Sequence[str],
    *,
    days: int = DAYS,
    now: datetime.datetime | None = None,
    hosts: Mapping[str, Sequence[str]] | None = None,
) -> dict[str, TlsFiles]:
    """Makes an authority and a certificate per node: ca.crt, ca.key, <node>.crt, <node>.key.

    Every file is readable by its owner alone. A node needs ca.crt and its own two files; ca.key is
    needed only to make further certificates, and is best kept off the nodes.

    Args:
        folder: made if missing; must hold none of the files.
        days: lifetime of the node certificates, 1 to 3650. The authority lasts CA_DAYS.
        now: the start of that time, with a zone; the host's clock if not given.
        hosts: host names and IP addresses to include, by node id.

    Returns:
        The files of each node.

    Raises:
        CertificateError: a file exists already, an argument is out of range, or the folder cannot
            be written. What was made before the fault stays.
    """
    if not 1 <= days <= DAYS_MAX:
        raise CertificateError(f"got {days} days, expected 1 to {DAYS_MAX}")
    names = [NodeName(cluster_id, node_id) for node_id in node_ids]
    if not names or any(NodeName.parse(str(name)) != name for name in names):
        raise CertificateError("no node ids given, or an id is not valid in a certificate")
    if len(set(names)) != len(names):
        raise CertificateError("duplicate node id")
    if "ca" in node_ids:
        raise CertificateError("the node id ca is reserved for the certificate authority")
    files = {name.node_id: node_files(folder, name.node_id) for name in names}
    _refuse_existing(folder, files.values())

    valid = _validity(days, now)
    ca_key = ec.generate_private_key(ec.SECP256R1())
    ca = _authority(ca_key, _subject(f"tocsin cluster {cluster_id}"), _validity(CA_DAYS, now))
    try:
        make_folder(folder, 0o700)
        write_private(folder / CA_KEY, _key_pem(ca_key))
        write_private(folder / CA_CERT, ca.public_bytes(serialization.Encoding.PEM))
        for name in names:
            key = ec.generate_private_key(ec.SECP256R1())
            own_hosts = (hosts or {}).get(name.node_id, ())
            certificate = _node_certificate(
                key.public_key(), name, ca, ca_key, valid, hosts=own_hosts
            )
            write_private(files[name.node_id].key, _key_pem(key))
            write_private(
                files[name.node_id].cert, certificate.public_bytes(serialization.Encoding.PEM)
            )
    except OSError as error:
        raise CertificateError(f"{error.filename or folder}: {error.strerror}") from error
    return files


def ensure(folder: Path, cluster_id: str, node_ids: Sequence[str]) -> dict[str, TlsFiles]:
    """The files of each node in a folder; makes them all if the folder has no authority yet.

    Nodes that start together on one machine wait for the one that makes them.

    Raises:
        CertificateError: as `create`.
    """
    try:
        make_folder(folder, 0o700)
        with (folder / LOCK).open("w") as lock:
            lock_file(lock.fileno())
            if not (folder / CA_CERT).exists():
                return create(folder, cluster_id, node_ids)
    except OSError as error:
        raise CertificateError(f"{error.filename or folder}: {error.strerror}") from error
    return {node_id: node_files(folder, node_id) for node_id in node_ids}


def node_files(folder: Path, node_id: str) -> TlsFiles:
    """Where `create` puts what a node needs."""
    return TlsFiles(folder / CA_CERT, folder / f"{node_id}.crt", folder / f"{node_id}.key")


def check_own(files: TlsFiles, name: NodeName, now: datetime.datetime | None = None) -> str | None:
    """Checks that a node may use these files as its own.

    Returns:
        A line to log if the certificate ends soon or its key can be read by others.

    Raises:
        CertificateError: a file cannot be read, or the certificate names another node or is not
            valid now.
    """
    moment = now or _utc_now()
    try:
        certificate = x509.load_pem_x509_certificate(files.cert.read_bytes())
        key_mode = files.key.stat().st_mode
    except (OSError, ValueError) as error:
        raise CertificateError(f"{files.cert} or {files.key} cannot be read: {error}") from error
    found = _names(certificate)
    if found != [name]:
        named = ", ".join(map(str, found)) or "no node"
        raise CertificateError(
            f"certificate {files.cert} names {named}, expected {name}: "
            "check cluster_id and the node's id"
        )
    if not certificate.not_valid_before_utc <= moment <= certificate.not_valid_after_utc:
        raise CertificateError(
            f"certificate {files.cert} is valid from {certificate.not_valid_before_utc:%F %R} to"
            f" {certificate.not_valid_after_utc:%F %R} UTC, but it is {moment:%F %R}; renew it"
            " with tocsin certs renew, and check this host's clock"
        )
    if key_mode & 0o077:
        return f"key {files.key} can be read by other users; run chmod 600 on it"
    if certificate.not_valid_after_utc - moment < EXPIRY_NOTICE:
        return f"certificate {files.cert} expires at {certificate.not_valid_after_utc:%F %R} UTC"
    return None


def read_pem(files: TlsFiles) -> Pem:
    """Reads a node's files without validating them. Raises CertificateError."""
    try:
        return Pem(files.ca.read_bytes(), files.cert.read_bytes(), files.key.read_bytes())
    except OSError as error:
        raise CertificateError(
            f"{error.filename} cannot be read: {error.strerror}; see tocsin certs --help"
        ) from error


def load(files: TlsFiles, name: NodeName, *, for_api: bool) -> Loaded:
    """Reads and validates a node's files.

    Args:
        for_api: the certificate also serves the API, so clients must be able to verify it.

    Raises:
        CertificateError: the node cannot use the files.
    """
    pem = read_pem(files)
    check_own(files, name)
    peers = contexts(files)
    try:
        https = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        https.load_cert_chain(files.cert, files.key, password="")
        certificate = x509.load_pem_x509_certificate(pem.cert)
        authorities = map(Lifetime.of, x509.load_pem_x509_certificates(pem.ca))
    except (OSError, ValueError) as error:
        raise CertificateError(f"{files.cert} or {files.ca} cannot be read: {error}") from error
    if read_pem(files) != pem:
        raise CertificateError(f"the files in {files.cert.parent} changed while they were read")
    lifetimes = {"node": Lifetime.of(certificate), "ca": min(authorities, key=lambda ca: ca.end)}
    _check_chain(peers, files)
    if for_api and SERVER_NAME not in _hosts(certificate):
        raise CertificateError(
            f"certificate {files.cert} lacks the DNS name {SERVER_NAME}, which clients verify; "
            "reissue it with tocsin certs renew"
        )
    return Loaded(pem, peers, https, lifetimes)


def _check_chain(peers: tuple[ssl.SSLContext, ssl.SSLContext], files: TlsFiles) -> None:
    """Runs a handshake in memory, which applies exactly the checks that a peer will."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = peers[0].wrap_bio(to_server, to_client, server_side=True)
    client = peers[1].wrap_bio(to_client, to_server)
    try:
        for side in (client, server) * 3:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLError as error:
        reason = getattr(error, "verify_message", error.reason)
        raise CertificateError(f"{files.ca} does not verify {files.cert}: {reason}") from error


def _hosts(certificate: x509.Certificate) -> list[str]:
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def peer_name(der: bytes) -> NodeName | None:
    """The node that a verified DER certificate names; None unless it names exactly one."""
    try:
        found = _names(x509.load_der_x509_certificate(der))
    except ValueError:
        return None
    return found[0] if len(found) == 1 else None


def contexts(files: TlsFiles) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """The server and client TLS 1.3 contexts. Each requires the other end's certificate.

    Raises:
        CertificateError: the files cannot be loaded, or the key does not fit the certificate.
    """
    try:
        listening = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        calling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # Peers are identified by the certificate's URI, which is checked after the handshake.
        calling.check_hostname = False
        for context in (listening, calling):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.verify_mode = ssl.CERT_REQUIRED
            # As in gRPC, the bundle may hold an intermediate CA without its root.
            context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
            context.load_verify_locations(files.ca)
            context.load_cert_chain(files.cert, files.key, password="")  # never prompts
        listening.num_tickets = 0  # Sessions are not resumed: every link proves its identity.
    except (OSError, ValueError) as error:
        raise CertificateError(
            f"{files.ca}, {files.cert} and {files.key} cannot be used together: {error}"
        ) from error
    return listening, calling


def _utc_now() -> datetime.datetime:
    return datetime.datetime.fromtimestamp(HostClock().wall_ms() / 1000, datetime.UTC)


def _refuse_existing(folder: Path, nodes: Iterable[TlsFiles]) -> None:
    paths = [folder / CA_KEY, folder / CA_CERT]
    paths += [path for files in nodes for path in (files.cert, files.key)]
    for path in paths:
        if path.exists():
            raise CertificateError(f"{path} already exists and will not be overwritten")


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def _authority(
    key: ec.EllipticCurvePrivateKey,
    name: x509.Name,
    valid: tuple[datetime.datetime, datetime.datetime],
) -> x509.Certificate:
    signs = x509.KeyUsage(
        digital_signature=False, content_commitment=False, key_encipherment=False,
        data_encipherment=False, key_agreement=False, key_cert_sign=True, crl_sign=True,
        encipher_only=False, decipher_only=False,
    )  # fmt: skip
    return (
        _builder(key.public_key(), name, name, valid)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(signs, critical=True)
        .sign(key, hashes.SHA256())
    )


def _node_certificate(
    key: CertificatePublicKeyTypes,
    name: NodeName,
    ca: x509.Certificate,
    ca_key: ec.EllipticCurvePrivateKey,
    valid: tuple[datetime.datetime, datetime.datetime],
    *,
    hosts: Iterable[str],
) -> x509.Certificate:
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    uri = x509.UniformResourceIdentifier(str(name))
    names = dict.fromkeys([uri, *map(_host_name, (SERVER_NAME, *hosts))])
    return (
        _builder(key, _subject(f"tocsin node {name.node_id}"), ca.subject, valid)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()),
            critical=False,
        )
        .sign(ca_key, hashes.SHA256())
    )


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host.removesuffix("."))


def _validity(
    days: int, now: datetime.datetime | None = None
) -> tuple[datetime.datetime, datetime.datetime]:
    now = now or _utc_now()
    return now - BACKDATED, now + datetime.timedelta(days=days)


def _builder(
    key: CertificatePublicKeyTypes,
    subject: x509.Name,
    issuer: x509.Name,
    valid: tuple[datetime.datetime, datetime.datetime],
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(valid[0])
        .not_valid_after(valid[1])
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _subject(text: str) -> x509.Name:
    # The standard allows 64 characters; the name that counts is the URI.
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _names(certificate: x509.Certificate) -> list[NodeName]:
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    uris = extension.value.get_values_for_type(x509.UniformResourceIdentifier)
    return [name for name in map(NodeName.parse, uris) if name is not None]
