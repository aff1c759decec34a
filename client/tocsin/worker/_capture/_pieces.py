"""Finds secrets that a formatter has wrapped over lines, coloured or cut short.

The search ignores layout: white space, colour codes and the borders of boxes. In what remains, it
looks for any `LENGTH_MIN` consecutive bytes of a secret. A secret can contain ordinary words, such
as the `postgres` of a URL, so a short piece that reads like words is left alone.
"""

import bisect
import itertools
import re
import sys
from collections.abc import Iterable, Iterator

LENGTH_MIN = 8
WORDS_LENGTH_MAX = 20  # a longer piece is masked even if it reads like words
INDEXED_BYTES_MAX = 64 * 1024  # of all secrets together, which bounds the index to about 10 MiB

_BLANKS = b" \t\r\n|"
# A colour code, a terminal's hyperlink without its address, or a box-drawing character.
_DECORATION = re.compile(rb"\x1b\[[0-9;]{0,40}m|\x1b\]8;;\x1b\\|\xe2[\x94\x95][\x80-\xbf]")
_LAYOUT = re.compile(rb"(?:[%b]|%b)++" % (_BLANKS, _DECORATION.pattern))
_UNLIKE_WORDS = re.compile(rb"[a-z][A-Z]|[A-Za-z][0-9]|[0-9][A-Za-z]|[0-9]{8}")
_CUT_MARKS = (b"...", "…".encode(), b"'+", b'"+')  # rich prints 'start'+20

Span = tuple[int, int]


class Pieces:
    """An index of secrets. If they exceed its size, the first ones are indexed."""

    def __init__(self, values: Iterable[bytes]) -> None:
        self._values: list[bytes] = []
        room = INDEXED_BYTES_MAX
        for value in values:
            if len(bare := _bare(value)[:room]) >= LENGTH_MIN:
                self._values.append(bare)
                room -= len(bare)
        self._pieces = set(self._slices(LENGTH_MIN))
        # Wherever a piece lies in a text, it covers four bytes at a multiple of four. Looking those
        # up as integers skips most text without a loop in Python.
        self._anchors = {int.from_bytes(each, sys.byteorder) for each in self._slices(4)}

    def _slices(self, size: int) -> Iterator[bytes]:
        return (each[at : at + size] for each in self._values for at in range(len(each) - size + 1))

    def find(self, data: bytes) -> list[Span]:
        """Returns the ranges to mask. None of them spans lines or splits a UTF-8 character."""
        if not self._values:
            return []
        bare = _bare(data)
        spans = [span for span in self._candidates(bare) if self._is_secret(bare, *span)]
        return [_whole_characters(data, *each) for each in _in_layout(data, spans)] if spans else []

    def _candidates(self, bare: bytes) -> list[Span]:
        words = memoryview(bare)[: len(bare) // 4 * 4].cast("I")
        spans: list[Span] = []
        for at in itertools.compress(itertools.count(0, 4), map(self._anchors.__contains__, words)):
            for start in range(max(0, at - 3), at + 1):
                if bare[start : start + LENGTH_MIN] in self._pieces:
                    first = spans.pop()[0] if spans and start < spans[-1][1] else start
                    spans.append((first, start + LENGTH_MIN))
        return spans

    def _is_secret(self, bare: bytes, start: int, end: int) -> bool:
        piece = bare[start:end]
        return (
            len(piece) > WORDS_LENGTH_MAX
            or _UNLIKE_WORDS.search(piece) is not None
            or bare.startswith(_CUT_MARKS, end)
            or bare.endswith(_CUT_MARKS, 0, start)
            or any(value in piece for value in self._values)
        )


def _bare(data: bytes) -> bytes:
    if b"\x1b" in data or b"\xe2" in data:
        data = _DECORATION.sub(b"", data)
    return data.translate(None, _BLANKS)


def _in_layout(data: bytes, spans: list[Span]) -> Iterator[Span]:
    """Converts ranges of `_bare(data)` to ranges of `data`, one for each line."""
    gaps = [each.span() for each in _LAYOUT.finditer(data)]
    removed = [0, *itertools.accumulate(end - start for start, end in gaps)]
    places = [start - before for (start, _), before in zip(gaps, removed, strict=False)]
    for start, end in spans:
        first, last = bisect.bisect_right(places, start), bisect.bisect_left(places, end)
        position = start + removed[first]
        for gap_start, gap_end in gaps[first:last]:
            if b"\n" in data[gap_start:gap_end]:
                yield position, gap_start
                position = gap_end
        yield position, end + removed[last]


def _whole_characters(data: bytes, start: int, end: int) -> Span:
    for _ in range(3):  # the most continuation bytes of a character
        start -= start > 0 and data[start] & 0xC0 == 0x80
        end += end < len(data) and data[end] & 0xC0 == 0x80
    return start, end
