"""Page tokens and cursors that hold a position for each shard."""

import base64
import binascii
from typing import Any, TypeVar

import msgspec

from tocsin_node.core.command import digest

CHARS_MAX = 4_096

_T = TypeVar("_T")


def encode(position: object, *parameters: str) -> str:
    data = _digest(parameters) + msgspec.msgpack.encode(position)
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def decode(text: str, kind: type[_T], *parameters: str) -> _T | None:
    """Decodes a token; None unless `encode` made it with the same parameters."""
    if len(text) > CHARS_MAX:
        return None
    expected = _digest(parameters)
    try:
        data = base64.b64decode(text, altchars=b"-_", padded=False, ignorechars=b"")
        if not data.startswith(expected):
            return None
        return msgspec.msgpack.decode(data[len(expected) :], type=kind)
    except binascii.Error, ValueError, msgspec.MsgspecError:
        return None


def _digest(parameters: tuple[Any, ...]) -> bytes:
    return digest("shards", *parameters)[:8]
