"""Sizes with a unit, such as 256KiB."""

import re

UNITS_BYTES = {"B": 1, "KiB": 1024, "MiB": 1024**2, "GiB": 1024**3}

_SIZE = re.compile(r"([0-9]{1,13})(B|KiB|MiB|GiB)")


def size_bytes(value: object) -> int | None:
    """The size in bytes, or None if the value is not a whole number with a unit."""
    found = _SIZE.fullmatch(value) if isinstance(value, str) else None
    return None if found is None else int(found[1]) * UNITS_BYTES[found[2]]


def shown_size(size: int) -> str:
    """A size for people, in about three figures: `900B`, `1.5KiB`, `64MiB`."""
    unit = next((unit for unit in reversed(UNITS_BYTES) if size >= UNITS_BYTES[unit]), "B")
    amount = size / UNITS_BYTES[unit]
    return f"{amount:.{1 if amount < 100 else 0}f}".removesuffix(".0") + unit
