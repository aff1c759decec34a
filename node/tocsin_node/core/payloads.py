"""Reads a payload as a JSON object, with the same result on every replica.

Whether deeply nested JSON hits the recursion limit depends on the call stack, so replicas could get
different results. Such a payload is therefore never decoded.
"""

from itertools import accumulate
from typing import Any

import msgspec

_BRACKETS_MAX = 500
DEPTH_MAX = 500

_OTHER_BYTES = bytes(byte for byte in range(256) if byte not in b'"[]{}')
_DEPTH_CHANGE = dict.fromkeys(b"[{", 1) | dict.fromkeys(b"]}", -1)

type Arguments = dict[str, msgspec.Raw]


def arguments(payload: bytes | None) -> Arguments | None:
    """The members of a JSON object, each with its text unchanged; None if they cannot be read."""
    payload = payload or b"{}"
    if _is_too_deep(payload):
        return None
    try:
        return msgspec.json.decode(payload, type=dict[str, msgspec.Raw])
    except msgspec.DecodeError, UnicodeError:
        return None


def is_opaque(payload: bytes | None) -> bool:
    """Whether a payload is not meant to be a JSON object, and so has no arguments."""
    if not payload:
        return False
    return not payload.lstrip().startswith(b"{")


def _is_too_deep(payload: bytes) -> bool:
    if _bracket_count(payload) <= DEPTH_MAX:
        return False
    unescaped = payload.replace(b"\\\\", b"").replace(b'\\"', b"")
    pieces = unescaped.translate(None, _OTHER_BYTES).split(b'"')
    outside_strings = b"".join(pieces[::2])
    depths = accumulate(map(_DEPTH_CHANGE.__getitem__, outside_strings))
    return max(depths, default=0) > DEPTH_MAX


def members(payload: bytes | None, kind: Any) -> dict[str, Any] | None:
    """The members of a small JSON object, decoded as `kind`; None for any other payload.

    Use it only to compare payloads, where None can safely mean "different".
    """
    payload = payload or b"{}"
    if _bracket_count(payload) > _BRACKETS_MAX:
        return None
    try:
        return msgspec.json.decode(payload, type=dict[str, kind])
    except msgspec.DecodeError, UnicodeError:
        return None


def _bracket_count(payload: bytes) -> int:
    return payload.count(b"[") + payload.count(b"{")
