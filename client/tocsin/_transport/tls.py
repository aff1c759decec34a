"""Verifies servers other than nodes: sign-in providers, and those that built-in workers call.

Python's default authorities are those of its OpenSSL. A build that brings its own, such as
conda-forge's, never reads the system's, and so misses a company's CA. The truststore package does
not help, because on Linux it also prefers OpenSSL's default.
"""

import contextlib
import os
import ssl
from pathlib import Path

SYSTEM_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Alpine and Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Fedora and Red Hat
    "/etc/ssl/ca-bundle.pem",  # SUSE
)


def client_context(ca: str | Path | None = None) -> ssl.SSLContext:
    """Trusts the certificates in `ca`, or else the system's."""
    context = ssl.create_default_context(cafile=ca)
    if not ca:
        trust_system(context)
    accept_private_cas(context)
    return context


def trust_system(context: ssl.SSLContext) -> None:
    """Adds the system's authorities. SSL_CERT_FILE replaces them, as it does in OpenSSL."""
    chosen = os.environ.get("SSL_CERT_FILE")
    for bundle in [chosen] if chosen else SYSTEM_BUNDLES:
        with contextlib.suppress(OSError):  # OpenSSL also ignores a default that it cannot read.
            context.load_verify_locations(bundle)


def accept_private_cas(context: ssl.SSLContext) -> None:
    """Turns strict checks off, and partial chains on.

    Strict checks refuse many private CAs, such as one made by a plain `openssl req -x509`.
    Partial chains let an intermediate CA be the trust anchor.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
