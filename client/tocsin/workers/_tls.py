"""Verifies the servers that HTTP jobs and webhooks call."""

from __future__ import annotations

import ssl
from pathlib import Path


def client_context(ca: Path | None = None) -> ssl.SSLContext:
    """Trusts the certificates in `ca`, or else the system's, in the same way on every Python.

    Python 3.13 changed both flags. Strict checks refuse many private CAs, such as one made by a
    plain `openssl req -x509`. Partial chains let an intermediate CA be the trust anchor.
    """
    context = ssl.create_default_context(cafile=ca)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
