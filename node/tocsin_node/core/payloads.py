"""Reads a payload as a JSON object, with the same result on every replica."""

from typing import Any

import msgspec

_BRACKETS_MAX = 500


def members(payload: bytes | None, kind: Any) -> dict[str, Any] | None:
    """The members of a JSON object, decoded as `kind`; None for any other payload."""
    payload = payload or b"{}"
    # Do not decode JSON that may be deeply nested. Whether that hits the recursion limit depends on
    # the call stack, so replicas could get different results.
    if payload.count(b"[") + payload.count(b"{") > _BRACKETS_MAX:
        return None
    try:
        return msgspec.json.decode(payload, type=dict[str, kind])
    except msgspec.DecodeError, UnicodeError:
        return None
