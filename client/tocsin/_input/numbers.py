"""Reads a number from a user's text without changing its value.

Workers read a number with a fraction or an exponent as a 64-bit float, which has about 16 digits.
A longer amount would silently become another one, even for a parameter that is a `Decimal`.
"""

lazy import decimal

_SHOWN_CHARS_MAX = 60


class InexactNumber(ValueError):
    """A number that a float cannot carry. The caller adds how to write it as text."""


def exact_float(text: str) -> float:
    """The float of a number's text, if it prints as an equal number, as that of 0.10 does.

    Raises:
        InexactNumber: It does not.
    """
    number = float(text)
    if repr(number) == text or _are_equal(repr(number), text):
        return number
    shown = text if len(text) <= _SHOWN_CHARS_MAX else f"{text[:_SHOWN_CHARS_MAX]}..."
    raise InexactNumber(f"the number {shown} would arrive as {number!r}")


def _are_equal(first: str, second: str) -> bool:
    try:
        return decimal.Decimal(first) == decimal.Decimal(second)
    except decimal.InvalidOperation:  # The exponent is beyond even a Decimal.
        return False
