"""Finds the http and https URLs in a user's text, so that a template can link them."""

import re
from collections.abc import Iterator
from typing import NamedTuple

_URL = re.compile(r"\bhttps?://[\w\[][\w\-.~:/?#\[\]@!$&'()*+,;=%]*", re.IGNORECASE)
_PUNCTUATION = ".,:;!?'*"
_OPENING = {")": "(", "]": "["}


class Piece(NamedTuple):
    text: str
    url: str = ""  # empty for plain text


def pieces(text: str, chars_max: int | None = None) -> list[Piece]:
    """Splits a text at its URLs. If it is cut at `chars_max`, a link keeps its whole URL."""
    found: list[Piece] = []
    left = len(text) if chars_max is None else chars_max
    for piece in _split(text):
        if len(piece.text) > left:
            return [*found, Piece(piece.text[:left] + "…", piece.url)]
        found.append(piece)
        left -= len(piece.text)
    return found


def _split(text: str) -> Iterator[Piece]:
    position = 0
    for match in _URL.finditer(text):
        url = _trimmed(match[0])
        yield Piece(text[position : match.start()])
        yield Piece(url, url)
        position = match.start() + len(url)
    yield Piece(text[position:])


def _trimmed(url: str) -> str:
    """Removes the punctuation and closing brackets that belong to the sentence around a URL."""
    while True:
        url = url.rstrip(_PUNCTUATION)
        last = url[-1]
        if last not in _OPENING or url.count(last) <= url.count(_OPENING[last]):
            return url
        url = url[:-1]
