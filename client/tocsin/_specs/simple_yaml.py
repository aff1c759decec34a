"""Writes simple data as PyYAML does, about twenty times as fast.

PyYAML decides how each unusual scalar is written, and writes any document that needs more than one
line for a scalar. tests/test_simple_yaml.py compares the two.
"""

import functools
import re
from typing import Any

import yaml

SCALARS_KEPT = 4_096
KEY_CHARS_MAX = 64  # PyYAML writes a much longer key on its own line.

_TEXT_TAG = "tag:yaml.org,2002:str"
# Text without any of YAML's punctuation in a place where it has a meaning.
_UNPUNCTUATED = re.compile(r"[\w/](?:[!-9;-~]|:(?=[!-~])| (?=[ -\"$-~]))*", re.ASCII)
_NOT_TEXT = re.compile(r"[-+0-9.eE]+|None|NONE")


class _NotSimple(Exception):
    pass


class Writer:
    """Writes block style, with Unicode as it is and the keys in their order.

    Args:
        dumper: It may quote more text than `SafeDumper` only if that `looks_typed`.
        width: The column after which PyYAML folds a line.
    """

    def __init__(self, dumper: type[yaml.SafeDumper], width: int) -> None:
        self._dumper, self._width = dumper, width
        self._resolve = yaml.resolver.Resolver().resolve
        self._short_scalar = functools.lru_cache(SCALARS_KEPT, typed=True)(self._scalar)

    def dump(self, data: Any) -> str:
        lines: list[str] = []
        try:
            if not data:
                raise _NotSimple
            self._block(data, "", "", lines)
        except _NotSimple:
            return self._dump(data, self._width)
        return "".join(lines)

    def _dump(self, data: Any, width: int) -> str:
        return yaml.dump(
            data, Dumper=self._dumper, sort_keys=False, allow_unicode=True, width=width
        )

    def _block(self, data: Any, start: str, indent: str, lines: list[str]) -> None:
        """Adds a mapping or list that is not empty. Its first line begins with `start`."""
        if type(data) is list:
            for item in data:
                if item and type(item) in (dict, list):
                    self._block(item, f"{start}- ", f"{indent}  ", lines)
                else:
                    lines.append(self._line(f"{start}- ", item))
                start = indent
            return
        if type(data) is not dict:
            raise _NotSimple
        for key, value in data.items():
            if type(key) is not str or not 0 < len(key) <= KEY_CHARS_MAX:
                raise _NotSimple
            head = f"{start}{self._short_scalar(key)}:"
            if value and type(value) in (dict, list):
                lines.append(f"{head}\n")
                inner = indent if type(value) is list else f"{indent}  "
                self._block(value, inner, inner, lines)
            else:
                lines.append(self._line(f"{head} ", value))
            start = indent

    def _line(self, head: str, value: Any) -> str:
        kind = type(value)
        if kind is str:
            text = self._short_scalar(value) if len(value) <= self._width else self._scalar(value)
        elif kind in (dict, list, int):
            text = str(value)
        elif kind is bool or value is None:
            text = self._short_scalar(value)
        elif kind is float:
            text = self._short_scalar(value) if value else self._scalar(value)  # -0.0 equals 0.0
        else:
            raise _NotSimple
        # A line is folded at a space, or anywhere between double quotes.
        if len(head) + len(text) > self._width and (" " in text or text.startswith('"')):
            raise _NotSimple
        return f"{head}{text}\n"

    def _scalar(self, value: str | float | None) -> str:
        if isinstance(value, str):
            if not value.isprintable():
                raise _NotSimple
            if _UNPUNCTUATED.fullmatch(value) and not looks_typed(value):
                is_text = self._resolve(yaml.ScalarNode, value, (True, False)) == _TEXT_TAG
                return value if is_text else "'" + value.replace("'", "''") + "'"
        return self._dump([value], 1 << 30).removeprefix("- ").removesuffix("\n")


def looks_typed(text: str) -> bool:
    """Whether some reader might take the text for a number or null, unless it is quoted."""
    return _NOT_TEXT.fullmatch(text) is not None
