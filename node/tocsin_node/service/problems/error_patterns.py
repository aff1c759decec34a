"""Reduces an error message to what it shares with others of the same cause.

"order 17 is not valid" and "order 18 is not valid" need one fix, so IDs and numbers become a
wildcard. Some IDs look like words, such as a customer's name. Those are known only from the run's
own input.
"""

import re
from collections.abc import Container

from tocsin._display import last_line

WILDCARD = "*"
LINE_CHARS_MAX = 200

_WORD = re.compile(r"\w+(?:[-.@+]\w+)*")
_ID = re.compile(
    r"""
    [^\d@]*+[\d@].*                           # 17, 1.5s, INV-2041, ana@example.com
    | [a-fA-F]{8,}(?:-[a-fA-F]+)*             # a hexadecimal ID that happens to have no digit
    | [a-z]+_(?=(?:[a-z]*[A-Z]){3})[a-zA-Z]+  # cus_NffrFeUfNVxHib
    """,
    re.VERBOSE,
)


def line_of(message: str) -> str:
    """The first line of a message, and its last. A command's first line is only its exit code."""
    first, _, rest = message.strip().partition("\n")
    first = first[:LINE_CHARS_MAX].strip()
    return f"{first} … {last_line(rest, LINE_CHARS_MAX)}" if rest else first


def pattern_of(line: str, own_words: Container[str] = ()) -> str:
    """Replaces the IDs and numbers in a line, and the words that are the run's own input."""

    def replaced(found: re.Match[str]) -> str:
        word = found[0]
        return WILDCARD if word in own_words or _ID.fullmatch(word) else word

    return _WORD.sub(replaced, line)
