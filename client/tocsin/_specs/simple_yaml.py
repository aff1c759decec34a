"""Writes simple data as PyYAML does, about twenty times as fast.

PyYAML itself writes any document that has unusual text, such as control characters or lines that
end in spaces. tests/test_simple_yaml.py compares the two.
"""

import functools
import io
import re
from typing import Any

import yaml

SCALARS_KEPT = 4_096
KEY_CHARS_MAX = 64  # PyYAML writes a much longer key on its own line.

_TEXT_TAG = "tag:yaml.org,2002:str"
# Text with a space at either end, or with YAML's punctuation in a place where it has a meaning.
_PUNCTUATED = re.compile(r"""^(?:---|\.\.\.|[ #,\[\]{}&*!|>'"%@`]|[?-](?: |$))|:(?: |$)| #| $""")
_SINGLE_SPACE = re.compile("(?<=[^ ]) (?=[^ ])")
# A block with these needs more than `|` or `|-`, or is impossible.
_UNUSUAL_BLANKS = re.compile(r"\A[ \n]| \n| \Z|\n\n\Z")


class _NotSimple(Exception):
    pass


class Writer:
    """Writes block style, with Unicode as it is and the keys in their order.

    Args:
        dumper: It may differ from `SafeDumper` in the style that it chooses for text.
        width: The column after which PyYAML folds a line.
    """

    def __init__(self, dumper: type[yaml.SafeDumper], width: int) -> None:
        self._dumper, self._width = dumper, width
        self._rules: Any = dumper(io.StringIO())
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
                    lines.append(self._entry(f"{start}- ", item, indent))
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
                lines.append(self._entry(f"{head} ", value, indent))
            start = indent

    def _entry(self, head: str, value: Any, indent: str) -> str:
        """The lines of a scalar or an empty collection that follows `head`."""
        kind = type(value)
        if kind is str:
            if "\n" in value:
                return head + self._literal(value, f"{indent}  ")
            text = self._short_scalar(value) if len(value) <= self._width else self._scalar(value)
        elif kind in (dict, list, int):
            text = str(value)
        elif kind is bool or value is None:
            text = self._short_scalar(value)
        elif kind is float:
            text = self._short_scalar(value) if value else self._scalar(value)  # -0.0 equals 0.0
        else:
            raise _NotSimple
        if len(head) + len(text) > self._width:
            return self._folded(head, text, f"{indent}  ")
        return f"{head}{text}\n"

    def _folded(self, head: str, text: str, indent: str) -> str:
        """Starts a new line at the first single space after the width."""
        if text.startswith(("' ", '"')) or text.endswith(" '"):
            raise _NotSimple
        lines = []
        while space := _SINGLE_SPACE.search(text, max(0, self._width + 1 - len(head))):
            lines.append(f"{head}{text[: space.start()]}\n")
            head, text = indent, text[space.end() :]
        return "".join([*lines, f"{head}{text}\n"])

    def _literal(self, text: str, indent: str) -> str:
        """Text of several lines as a `|` block."""
        lines = text.removesuffix("\n").split("\n")
        is_printable = all(map(str.isprintable, lines))
        if self._style(text) != "|" or not is_printable or _UNUSUAL_BLANKS.search(text):
            raise _NotSimple
        header = "|\n" if text.endswith("\n") else "|-\n"
        return header + "".join(f"{indent}{line}\n" if line else "\n" for line in lines)

    def _scalar(self, value: str | float | None) -> str:
        if not isinstance(value, str) or not value:
            return self._dump([value], 1 << 30).removeprefix("- ").removesuffix("\n")
        style = self._style(value)
        if style not in (None, "'") or not value.isprintable():
            raise _NotSimple
        is_text = self._rules.resolve(yaml.ScalarNode, value, (True, False)) == _TEXT_TAG
        if is_text and not style and not _PUNCTUATED.search(value):
            return value
        return "'" + value.replace("'", "''") + "'"

    def _style(self, text: str) -> str | None:
        """The kind of quotes or block that the dumper asks for, if any."""
        node: yaml.ScalarNode = self._rules.represent_data(text)
        return node.style
