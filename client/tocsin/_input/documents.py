"""Parses YAML and JSON without guessing types, within limits on size and nesting.

Plain YAML turns `22:22` into 1342 and `no` into false, and silently keeps the second of two equal
keys. Here a scalar stays text until the reader that knows its unit parses it, and repeated keys and
tags are errors. Limits are checked while parsing, and an alias counts at its expanded size.
"""

import itertools
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

lazy import yaml

from tocsin._input.json_events import json_events
from tocsin._input.tree import FAULTS_MAX, Fault, Node, Tree, join, shown
from tocsin._mistakes import Mistake

TEXT_CHARS_MAX = 1024 * 1024  # of a file with one document
DEPTH_MAX = 100
VALUES_MAX = 250_000  # in one definition; more than fit in the largest payload
LIST_VALUES_MAX = 2_000_000  # in all items of a Kubernetes list
# Aliases may expand to the first number plus one per character of the file, up to the second.
ALIASED_VALUES_BASE = 1_000_000
ALIASED_VALUES_MAX = 4_000_000
CHARS_PER_VALUE = 32  # Long text counts as several values.

_QUOTE = "if this is text, put the whole value in quotes"
_QUOTE_PLACE = 'put a value with a placeholder in quotes, as in "{{var.NAME}}/report"'
_TAGS = frozenset({None, *(f"tag:yaml.org,2002:{name}" for name in ("str", "seq", "map"))})
_SURROGATE = re.compile("[\ud800-\udfff]")
_INVALID_BYTE = "\U0010fffd"  # A private-use character that YAML parsers accept in a comment.


@dataclass(frozen=True, slots=True)
class Parsed:
    """One definition. If there are faults, the node holds what could be read."""

    node: Node
    faults: list[Fault]
    warnings: list[Fault]
    repeated: Sequence[Fault] = ()  # the repeated keys of a Kubernetes manifest

    def errors(self) -> str:
        """The faults as one message, with their lines."""
        return "; ".join(str(self.node.locate(fault)) for fault in self.faults[:FAULTS_MAX])


class DocumentError(ValueError):
    """A syntax error or an exceeded limit. The rest of the file is not read."""

    def __init__(self, message: str, line: int) -> None:
        self.fault = Fault("", message, line)
        super().__init__(str(self.fault))


class BadSyntax(DocumentError):
    """The text is neither YAML nor JSON."""


def read(text: str) -> tuple[Tree, list[Fault]]:
    """Reads a file with one document. Returns what could be read, and every fault."""
    found = read_document(text)
    return found.node.tree(), found.faults


def with_lines(text: str, faults: Iterable[Fault]) -> list[Fault]:
    """Adds line numbers to faults that were found in the result of `read(text)`."""
    root = read_document(text).node
    return [
        Fault(fault.path, fault.message, fault.line or (0 if node is root else node.line))
        for fault in faults
        for _, node in [root.find(fault.path)]
    ]


def read_document(text: str) -> Parsed:
    """Like `read`, with positions."""
    nothing = Node("", 0, plain=True)
    try:
        if len(text) > TEXT_CHARS_MAX:
            raise DocumentError(f"got {len(text)} characters, expected at most {TEXT_CHARS_MAX}", 0)
        found = list(itertools.islice(definitions(text, split_lists=False), 2))
        if len(found) > 1:
            raise DocumentError("got a second document, expected one", found[1].node.line)
    except DocumentError as error:
        return Parsed(nothing, [error.fault], [])
    return found[0] if found else Parsed(nothing, [], [])


def definitions(
    text: str, *, split_lists: bool = True, is_json: bool = False, is_kubernetes: bool = False
) -> Iterator[Parsed]:
    """Yields each non-empty document, or each item of a document that is a list.

    With `is_json`, text that no parser accepts gets the JSON parser's error.

    With `is_kubernetes`, the limits apply to each of a document's `items`. A repeated key has its
    last value, as in kubectl, except at the top level, where it suggests a missing `---`.

    Raises:
        DocumentError: after the definitions that precede the error.
    """
    text, invalid = _SURROGATE.subn(_INVALID_BYTE, text.removeprefix("\ufeff"))
    count = 0
    failure: Exception | None = None
    for events in _parsers(text):
        try:
            composer = _Composer(
                events, text, invalid_bytes=invalid > 0, is_kubernetes=is_kubernetes
            )
            for parsed in itertools.islice(composer.definitions(split_lists), count, None):
                count += 1
                yield parsed
            return
        except DocumentError:
            raise
        except (yaml.YAMLError, ValueError, OverflowError) as error:
            # A JSON error past the first key is more precise than the YAML parser's.
            if not isinstance(failure, json.JSONDecodeError) or not (
                is_json or '":' in text[: failure.pos]
            ):
                failure = error
    raise _syntax_error(text, failure)


def _parsers(text: str) -> Iterator[Iterator[Any]]:
    """The parsers to try. libyaml is much faster, but rejects a few forms that PyYAML accepts."""
    if re.match(r"\s*[\[{]", text):
        yield json_events(text)
    if yaml.__with_libyaml__:
        yield yaml.parse(text, yaml.CBaseLoader)
    if not yaml.__with_libyaml__ or len(text) <= TEXT_CHARS_MAX:
        yield yaml.parse(text, yaml.BaseLoader)


def _syntax_error(text: str, error: Exception | None) -> DocumentError:
    if isinstance(error, json.JSONDecodeError):
        fix = f"; {_QUOTE_PLACE}" if _has_bare_place(text, error.pos) else ""
        return BadSyntax(f"invalid JSON: {error.msg}, column {error.colno}{fix}", error.lineno)
    if isinstance(error, yaml.reader.ReaderError):
        line = text.count("\n", 0, text.find(chr(error.character))) + 1
        return BadSyntax(f"invalid YAML: remove the character U+{error.character:04X}", line)
    if not isinstance(error, yaml.MarkedYAMLError) or error.problem_mark is None:
        return BadSyntax(f"invalid YAML: {error}", 0)
    if space := re.search(r"(?m)(?:^ *-?|:)\xa0", text[: error.problem_mark.index + 2]):
        line = text.count("\n", 0, space.start()) + 1
        return BadSyntax("invalid YAML: replace the non-breaking space with a space", line)
    scanning = isinstance(error, yaml.scanner.ScannerError)
    mark = (error.context_mark if scanning else None) or error.problem_mark
    before = text[text.rfind("\n", 0, mark.index) + 1 : mark.index][-200:]
    if text.startswith("\t", mark.index) or "\t" in before:
        fix = "use spaces instead of tabs"
    elif _has_bare_place(text, mark.index):
        fix = _QUOTE_PLACE
    elif key := re.match(r"[ -]*([\w-]+): ", before):
        fix = f"put the text of {key[1]} in single quotes"
        if "[" in before or "{" in before:
            fix = f"check the brackets, or {fix}"
    else:
        fix = f"check the indentation, brackets and the space after each colon; {_QUOTE}"
    return BadSyntax(f"invalid YAML: {error.problem}; {fix}", mark.line + 1)


def _has_bare_place(text: str, index: int) -> bool:
    """Whether the line at `index` has a variable's placeholder outside quotes."""
    before = text[max(index - 200, 0) : index].rpartition("\n")[2]
    line = before + text[index : index + 200].partition("\n")[0]
    return bool(re.search(r"\{\{ *var\.", re.sub(r"""(["']).*?\1""", "", line)))


class _Composer:
    """Builds nodes from parser events."""

    def __init__(
        self, events: Iterator[Any], source: str, *, invalid_bytes: bool, is_kubernetes: bool
    ) -> None:
        self._source = source
        self._events = events
        self._invalid_bytes = invalid_bytes
        self._is_kubernetes = is_kubernetes
        self._anchors: dict[str, tuple[Node, int, int]] = {}  # node, values, levels
        self._aliased = 0
        self._aliased_max = min(ALIASED_VALUES_BASE + len(source), ALIASED_VALUES_MAX)
        self._values = 0
        self._deepest = 0
        self._path: list[str | int] = []
        self._faults: list[Fault] = []
        self._warnings: list[Fault] = []
        self._repeated: list[Fault] = []
        self._begin_item()

    def definitions(self, split_lists: bool) -> Iterator[Parsed]:
        for event in self._events:
            if not isinstance(event, yaml.DocumentStartEvent):
                continue
            self._anchors.clear()
            first = next(self._events)
            is_list = isinstance(first, yaml.SequenceStartEvent) and first.tag in _TAGS
            for start in self._children() if split_lists and is_list else [first]:
                self._values, self._faults, self._warnings, self._repeated = 0, [], [], []
                self._begin_item()
                node = self._node(start)
                if self._faults or not (node.plain and node.tree() is None):
                    yield Parsed(node, self._faults, self._warnings, self._repeated)

    def _begin_item(self) -> None:
        """Sets the limits for a definition, or for the next item of a Kubernetes list."""
        self._values_max = min(self._values + VALUES_MAX, LIST_VALUES_MAX)
        self._faults_max = len(self._faults) + FAULTS_MAX
        self._repeated_max = len(self._repeated) + FAULTS_MAX

    def _children(self) -> Iterator[Any]:
        for event in self._events:
            if isinstance(event, yaml.CollectionEndEvent):
                return
            yield event

    def _node(self, event: Any) -> Node:
        line = event.start_mark.line + 1
        if isinstance(event, yaml.AliasEvent):
            return self._alias(str(event.anchor), line)
        values_before, deepest_before = self._values, self._deepest
        self._deepest = 0
        if isinstance(event, yaml.ScalarEvent):
            self._count(1 + len(event.value) // CHARS_PER_VALUE, 0, line)
            node = Node(self._text(event.value, line), line, plain=not event.style)
            if (
                node.plain
                and event.end_mark
                and self._source.startswith(" #", event.end_mark.index)
            ):
                self._check_comment(event.value, event.end_mark.index + 1, line)
        else:
            self._count(1, 1, line)
            if isinstance(event, yaml.MappingStartEvent):
                node = self._mapping(line)
            else:
                node = Node([self._child(*item) for item in enumerate(self._children())], line)
        if event.tag == "!":
            message = f"YAML drops the leading !; {_QUOTE}"
            self._warnings.append(Fault(self._where(), message, line, mistake=Mistake.UNQUOTED))
        elif event.tag not in _TAGS:
            self._fault(f"got the tag {event.tag}, expected no tag; {_QUOTE}", line)
            node = Node("", line, plain=True)
        if event.anchor is not None:
            levels = self._deepest - len(self._path)
            self._anchors[event.anchor] = (node, self._values - values_before, levels)
            self._count_aliased(self._values - values_before, line)  # It stays in memory.
        self._deepest = max(self._deepest, deepest_before)
        return node

    def _check_comment(self, value: str, start: int, line: int) -> None:
        """Warns of a comment that looks like the rest of the value, as in `echo order #42`."""
        is_spaced = not self._source[start + 1 : start + 2].strip("# \t\r\n")
        if value and (not is_spaced or value.count('"') % 2) and len(self._warnings) <= FAULTS_MAX:
            message = f"YAML reads # as the start of a comment, so the value is {shown(value)}"
            self._warnings.append(Fault(self._where(), f"{message}; {_QUOTE}", line))

    def _child(self, step: str | int, event: Any) -> Node:
        if self._is_kubernetes and self._path == ["items"] and isinstance(step, int):
            self._begin_item()
        self._path.append(step)
        node = self._node(event)
        self._path.pop()
        return node

    def _mapping(self, line: int) -> Node:
        own: dict[str, Node] = {}
        merged: dict[str, Node] = {}
        has_template = False
        for event in self._children():
            key = self._child("", event)
            name = key.value if isinstance(key.value, str) else ""
            start = next(self._events)
            value = self._child(name, start)
            value.line = key.line
            if not isinstance(key.value, str):
                is_place = _has_bare_place(self._source, event.start_mark.index)
                message = _QUOTE_PLACE if is_place else f"got a key that is not text; {_QUOTE}"
                self._fault(message, key.line)
            elif name == "<<" and key.plain and (sources := _merge_sources(value)):
                if merged:
                    self._fault("got << twice, expected one such as <<: [*a, *b]", key.line)
                for source in reversed(sources):
                    merged.update(source)
            elif not self._path and name.startswith("x-") and start.anchor is not None:
                has_template = True
            elif name in own and self._is_kubernetes and self._path:
                if len(self._repeated) < self._repeated_max:
                    self._repeated.append(Fault(self._where(name), "repeated", key.line))
                own[name] = value
            elif name in own:
                message = f"got the key again after line {own[name].line}, expected it once"
                self._fault(message, key.line, name, is_repeat=True)
            else:
                own[name] = value
        if has_template and not own and not merged:
            return Node("", line, plain=True)
        return Node(merged | own, line)

    def _alias(self, name: str, line: int) -> Node:
        if name not in self._anchors:
            raise DocumentError(
                f"got *{name}, expected an anchor &{name} earlier in this document; {_QUOTE}", line
            )
        node, values, levels = self._anchors[name]
        self._count(values, levels, line)
        self._count_aliased(values, line)
        return Node(node.value, line, node.plain)

    def _text(self, text: str, line: int) -> str:
        if text.isascii():
            return text
        if self._invalid_bytes and _INVALID_BYTE in text:
            raise DocumentError("got bytes that are not UTF-8; save the file as UTF-8", line)
        try:
            return text.encode("utf-16", "surrogatepass").decode("utf-16")  # joins escaped pairs
        except UnicodeDecodeError:
            raise DocumentError("got half of a \\u surrogate pair, expected both", line) from None

    def _count(self, values: int, levels: int, line: int) -> None:
        self._values += values
        self._deepest = max(self._deepest, len(self._path) + levels)
        if self._deepest > DEPTH_MAX:
            raise DocumentError(f"nested too deeply; the limit is {DEPTH_MAX} levels", line)
        if self._values > self._values_max:
            if self._values_max == LIST_VALUES_MAX:
                limit = f"{LIST_VALUES_MAX:,} values; split it, for example by namespace"
                raise DocumentError(f"list too large; the limit is {limit}", line)
            raise DocumentError(f"definition too large; the limit is {VALUES_MAX:,} values", line)

    def _count_aliased(self, values: int, line: int) -> None:
        self._aliased += values
        if self._aliased > self._aliased_max:
            limit = f"{self._aliased_max:,} values for a file of this size"
            raise DocumentError(f"aliases expand too far; the limit is {limit}", line)

    def _fault(self, message: str, line: int, key: str = "", *, is_repeat: bool = False) -> None:
        if len(self._faults) <= self._faults_max:
            self._faults.append(
                Fault(self._where(key), message, line, "repeated key" if is_repeat else "")
            )

    def _where(self, key: str = "") -> str:
        path = ""
        for step in (*self._path, key):
            path = path if step == "" else join(path, step)
        return path


def _merge_sources(node: Node) -> list[dict[str, Node]]:
    """The mappings that a `<<` key merges; empty if its value is anything else."""
    items = node.value if isinstance(node.value, list) else [node]
    mappings = [item.value for item in items if isinstance(item.value, dict)]
    return mappings if len(mappings) == len(items) else []
