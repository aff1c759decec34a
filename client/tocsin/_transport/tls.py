"""Verifies servers other than nodes: sign-in providers, and those that built-in workers call."""

import ssl
from pathlib import Path


def client_context(ca: str | Path | None = None) -> ssl.SSLContext:
    """Trusts the certificates in `ca`, or else the system's."""
    context = ssl.create_default_context(cafile=ca)
    accept_private_cas(context)
    return context


def accept_private_cas(context: ssl.SSLContext) -> None:
    """Turns strict checks off, and partial chains on.

    Strict checks refuse many private CAs, such as one made by a plain `openssl req -x509`.
    Partial chains let an intermediate CA be the trust anchor.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
