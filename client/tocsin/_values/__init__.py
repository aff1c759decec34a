"""JSON for everyday Python values: dates, Decimal, UUID, enums, dataclasses and pydantic models.

msgspec does the conversions. It is imported only when a value is not plain JSON.
"""

from tocsin._values._annotations import without_aliases
from tocsin._values._arguments import (
    check_arrival,
    check_keys,
    converted_types,
    decode,
    encode_arguments,
    form_for,
)
from tocsin._values._json import encode

__all__ = [
    "check_arrival",
    "check_keys",
    "converted_types",
    "decode",
    "encode",
    "encode_arguments",
    "form_for",
    "without_aliases",
]
