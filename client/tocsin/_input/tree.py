"""Parsed documents, the positions of their values, and errors that point to them."""

import functools
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal
lazy import difflib

lazy from tocsin._urls import without_passwords

Tree = str | None | list["Tree"] | dict[str, "Tree"]

FAULTS_MAX = 100  # Reading stops after this many errors.
NO_VALUE = "has no value and is ignored; give it one, or remove the key"

_SYNONYMS = {
    "time_zone": "tz",
    "timezone": "tz",
    "job": "name",
    "label": "labels",
    "header": "headers",
}
_INDEX = re.compile(r"\[([0-9]{1,9})\]")


@dataclass(frozen=True, slots=True)
class Fault:
    """An error or warning about one place in a file."""

    path: str  # such as nodes[1].api; empty for the whole file
    message: str
    line: int = field(default=0, compare=False)  # from 1; 0 if unknown
    # Set for the faults that a caller handles in its own way.
    kind: Literal["", "cycle", "repeated key"] = field(default="", compare=False)
    mistake: str = field(default="", compare=False)  # of a warning that can refuse a deploy

    def __str__(self) -> str:
        text = without_passwords(f"{self.path}: {self.message}" if self.path else self.message)
        return f"{text} (line {self.line})" if self.line else text


@dataclass(slots=True)
class Node:
    """A value with its line. In a mapping, that is the line of its key."""

    value: str | list[Node] | dict[str, Node]
    line: int
    plain: bool = False  # a scalar without quotes

    def tree(self) -> Tree:
        """A copy without positions, in which an empty value, `~` and `null` are None."""
        if isinstance(self.value, str):
            return None if self.plain and self.value in ("", "~", "null") else self.value
        if isinstance(self.value, list):
            return [item.tree() for item in self.value]
        return {key: item.tree() for key, item in self.value.items()}

    def find(self, path: str) -> tuple[str, Node]:
        """Returns the path as the user spelled it, and its node or nearest existing parent."""
        node, written, rest = self, "", path
        while rest:
            if index := _INDEX.match(rest):
                if isinstance(node.value, list) and int(index[1]) < len(node.value):
                    node, written = node.value[int(index[1])], written + index[0]
                rest = rest[index.end() :].removeprefix(".")
                continue
            keys = node.value if isinstance(node.value, dict) else {}
            step = rest if rest in keys else re.split(r"[.\[]", rest, maxsplit=1)[0]
            key = matching_key(step, keys) if step else None
            if key is None:
                return join(written, rest), node
            node, written = keys[key], join(written, key)
            rest = rest[len(step) :].removeprefix(".")
        return written, node

    def locate(self, fault: Fault) -> Fault:
        """Adds the line and the user's spelling of the key to a fault."""
        written, node = self.find(fault.path)
        return fault if fault.line else replace(fault, path=written, line=node.line)


def matching_key(key: str, keys: Collection[str]) -> str | None:
    """Finds `key` among `keys`, allowing synonyms, any letter case, and - for _."""
    if key in keys:
        return key
    wanted = _normal(key)
    return next((other for other in keys if _normal(other) == wanted), None)


@functools.lru_cache(maxsize=1024)
def _normal(key: str) -> str:
    key = key.lower().replace("-", "_")
    return _SYNONYMS.get(key, key).replace("_", "")


def known_keys(
    tree: Mapping[str, Tree],
    known: Collection[str],
    path: str,
    faults: list[Fault],
    guesses: Mapping[str, str] | None = None,
) -> dict[str, Tree]:
    """Returns a mapping with its keys spelled as in `known`, and reports all other keys.

    Args:
        guesses: The advice for each unknown key that people often try.
    """
    if len(faults) <= FAULTS_MAX and all(map(known.__contains__, tree)):
        return dict(tree)
    written: dict[str, str] = {}
    for key in tree:
        if len(faults) > FAULTS_MAX:
            break
        name = matching_key(key, known)
        if name is None:
            fix = _advice(key[:100], known, guesses or {})
            faults.append(Fault(join(path, key), f"unknown key; {fix}"))
        elif written.setdefault(name, key) != key:
            faults.append(Fault(join(path, key), f"means the same as {written[name]}; keep one"))
    return {name: tree[key] for name, key in written.items()}


def _advice(key: str, known: Collection[str], guesses: Mapping[str, str]) -> str:
    advice = {**guesses, **{name: f"did you mean {name}?" for name in known}}
    # More candidates give more accidental matches.
    close = difflib.get_close_matches(key, advice, n=1, cutoff=0.7 if guesses else 0.6)
    if found := matching_key(key, guesses) or next(iter(close), None):
        return advice[found]
    return f"expected one of {', '.join(sorted(known))}"


def join(path: str, key: str | int) -> str:
    """The path of an item: join("nodes", 1) is nodes[1], join("nodes[1]", "api") nodes[1].api."""
    if isinstance(key, int):
        return f"{path}[{key}]"
    return f"{path}.{key}" if path else key


def shown(value: object) -> str:
    """Formats a value for an error message: masked, shortened, and quoted if it is text."""
    if value is None:
        return "nothing"
    if isinstance(value, dict):
        return "a mapping"
    if isinstance(value, list):
        return (
            "[" + ", ".join(shown(item) for item in value[:4]) + "]" if value else "an empty list"
        )
    text = without_passwords(str(value))
    return repr(text if len(text) <= 60 else text[:57] + "...")
