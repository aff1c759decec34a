"""Reads the input files that users name."""

from __future__ import annotations

import sys
from pathlib import Path

from tocsin._specs.errors import SpecError


def read_bytes(name: str) -> bytes:
    """What a file holds, or stdin for `-`.

    Raises:
        SpecError: it cannot be read.
    """
    try:
        return sys.stdin.buffer.read() if name == "-" else Path(name).read_bytes()
    except OSError as error:
        raise unreadable(name, error) from error


def unreadable(name: object, error: OSError) -> SpecError:
    return SpecError(f"cannot read {name}: {error.strerror}")


def parse_payload(text: str) -> bytes:
    """Returns the text as bytes, or the contents of `@FILE`; `@-` reads stdin."""
    return read_bytes(text[1:]) if text.startswith("@") else text.encode()
