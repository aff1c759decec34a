"""Presents JSON as YAML parser events.

YAML parsers reject or alter some valid JSON (tabs, surrogate pairs, long keys). `json.loads`
reports no line numbers for values and cannot stop at a limit.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

lazy import yaml

_SPACE = re.compile(r"[ \t\r\n]*")
_LITERAL = re.compile(r"true|false|null|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")
_DECODER = json.JSONDecoder()


def json_events(text: str) -> Iterator[yaml.Event]:
    """Yields a document for each top-level value. Raises json.JSONDecodeError."""
    scanner = _Scanner(text)
    while scanner.peek():
        yield yaml.DocumentStartEvent()
        yield from scanner.value()


class _Scanner:
    def __init__(self, text: str) -> None:
        self._text = text
        self._index = 0
        self._line = 0

    def peek(self) -> str:
        """Skips white space and returns the next character."""
        if space := _SPACE.match(self._text, self._index):
            self._line += space[0].count("\n")
            self._index = space.end()
        return self._text[self._index : self._index + 1]

    def value(self) -> Iterator[yaml.Event]:
        first = self.peek()
        mark: Any = yaml.Mark("", self._index, self._line, 0, None, 0)
        if first == "{":
            yield yaml.MappingStartEvent(None, None, True, mark)
            for _ in self._items("}"):
                self._expect('"', advance=0)
                yield from self.value()
                self._expect(":")
                yield from self.value()
            yield yaml.MappingEndEvent()
        elif first == "[":
            yield yaml.SequenceStartEvent(None, None, True, mark)
            for _ in self._items("]"):
                yield from self.value()
            yield yaml.SequenceEndEvent()
        elif literal := _LITERAL.match(self._text, self._index):
            self._index = literal.end()
            yield yaml.ScalarEvent(None, None, (True, False), literal[0], mark)
        else:
            self._expect('"', advance=0)
            string, self._index = _DECODER.raw_decode(self._text, self._index)
            yield yaml.ScalarEvent(None, None, (False, True), string, mark, style='"')

    def _items(self, closing: str) -> Iterator[None]:
        self._index += 1
        if self.peek() != closing:
            yield
        while self.peek() != closing:
            self._expect(",")
            yield
        self._index += 1

    def _expect(self, char: str, advance: int = 1) -> None:
        if self.peek() != char:
            raise json.JSONDecodeError(f"expected {char}", self._text, self._index)
        self._index += advance
