"""Signs and verifies webhook notifications.

The scheme is Standard Webhooks: HMAC-SHA256 over `{id}.{timestamp}.{body}`. Its libraries for other
languages can verify these requests too. The ID is the notification's idempotency key, which is the
same for all attempts. The timestamp is that of the attempt. See docs/reference/webhook.md.
"""

import base64
import binascii
import hashlib
import hmac
import time
from collections.abc import Mapping
from datetime import timedelta

from tocsin.errors import TocsinError

__all__ = ["ID_HEADER", "SIGNATURE_HEADER", "TIMESTAMP_HEADER", "BadSignature", "sign", "verify"]

ID_HEADER = "webhook-id"
TIMESTAMP_HEADER = "webhook-timestamp"
SIGNATURE_HEADER = "webhook-signature"

SECRET_BYTES_MIN = 16
TOLERANCE = timedelta(minutes=5)
_ENCODED = "whsec_"


class BadSignature(TocsinError):
    """The request was not signed with this secret, was altered, or is too old. Reject it."""


def sign(secret: str, message_id: str, body: bytes, *, timestamp: int) -> dict[str, str]:
    """Returns the signature headers for a request.

    Args:
        secret: Text, or `whsec_` followed by base64. At least 16 bytes.
        timestamp: Unix time in seconds.

    Raises:
        ValueError: The secret is too short, or is not base64 after `whsec_`.
    """
    return {
        ID_HEADER: message_id,
        TIMESTAMP_HEADER: str(timestamp),
        SIGNATURE_HEADER: f"v1,{_signature(secret, message_id, str(timestamp), body)}",
    }


def verify(
    secret: str,
    headers: Mapping[str, str],
    body: bytes,
    *,
    tolerance: timedelta = TOLERANCE,
    now: float | None = None,
) -> str:
    """Verifies a request's signature. Call it before parsing the body.

    Args:
        headers: The request's headers. The case of their names does not matter.
        body: The body, exactly as received.
        tolerance: How far the timestamp may be from now. This limits replays.
        now: Unix time in seconds. Default: this machine's clock.

    Returns:
        The notification's idempotency key. If you have seen it before, the request is a duplicate.

    Raises:
        BadSignature: The request was not signed with this secret, was altered, or is too old.
        ValueError: The secret is too short, or is not base64 after `whsec_`.

    Example:
        >>> secret = "a secret of 16 bytes or more"
        >>> headers = sign(secret, "event-1", b"{}", timestamp=1_800_000_000)
        >>> verify(secret, headers, b"{}", now=1_800_000_005)
        'event-1'
    """
    given = {name.lower(): value for name, value in headers.items()}
    try:
        message_id, timestamp = given[ID_HEADER], given[TIMESTAMP_HEADER]
        signatures = given[SIGNATURE_HEADER].split()
    except KeyError as missing:
        raise BadSignature(f"the header {missing.args[0]} is missing") from None
    expected = f"v1,{_signature(secret, message_id, timestamp, body)}".encode()
    # Compare every signature, because a sender may sign with both an old and a new secret.
    fits = [hmac.compare_digest(expected, each.encode("utf-8", "replace")) for each in signatures]
    if not any(fits):
        raise BadSignature("the signature does not match the secret and body")
    if not timestamp.isascii() or not timestamp.isdigit():
        raise BadSignature("the timestamp is not a number of seconds")
    away_s = abs((time.time() if now is None else now) - int(timestamp))
    if away_s > tolerance.total_seconds():
        raise BadSignature(f"the timestamp differs from the current time by {away_s:.0f} s")
    return message_id


def _signature(secret: str, message_id: str, timestamp: str, body: bytes) -> str:
    signed = b".".join((message_id.encode(), timestamp.encode(), body))
    return base64.b64encode(hmac.digest(key_of(secret), signed, hashlib.sha256)).decode()


def key_of(secret: str) -> bytes:
    """Decodes a secret to its signing key. Raises ValueError if it is invalid or too short."""
    if secret.startswith(_ENCODED):
        try:
            key = base64.b64decode(secret.removeprefix(_ENCODED), validate=True)
        except binascii.Error:
            raise ValueError(f"the part of the secret after {_ENCODED} is not base64") from None
    else:
        key = secret.encode()
    if len(key) < SECRET_BYTES_MIN:
        raise ValueError(f"the secret has {len(key)} bytes, at least {SECRET_BYTES_MIN} are needed")
    return key
