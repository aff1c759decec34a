"""Finds the CronJobs in manifests."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tocsin._input.documents import DocumentError, definitions
from tocsin._input.files import MIB
from tocsin._input.tree import Fault, Node, join

FILE_BYTES_MAX = 16 * MIB

# Kubernetes reads YAML 1.1, in which `no` is false and `0440` is octal.
_WORDS = {
    spelled: value
    for value, words in (
        (True, "true yes y on"),
        (False, "false no n off"),
        (None, "null ~ "),
    )
    for word in words.split(" ")
    for spelled in (word, word.upper(), word.title())
}
_INTEGER = re.compile(r"[-+]?(0[xX][0-9a-fA-F]{1,16}|0o?[0-7]{1,22}|[0-9]{1,19})")
_ITEM = re.compile(r"items\[[0-9]+\](\.items\[[0-9]+\])*")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")


@dataclass(frozen=True)
class Manifest:
    """A CronJob, with the faults of its YAML and the keys that it repeats."""

    line: int
    value: dict[str, Any]
    faults: Sequence[Fault]
    repeated: Sequence[Fault] = ()


class _ByItem:
    """The faults of a document, grouped by the item of its list that they are in."""

    def __init__(self, faults: Sequence[Fault]) -> None:
        self._groups: defaultdict[str, list[Fault]] = defaultdict(list)
        for fault in faults:
            item = _ITEM.match(fault.path)
            path, rest = (item[0], fault.path[item.end() + 1 :]) if item else ("", fault.path)
            self._groups[path].append(replace(fault, path=rest))

    def within(self, path: str) -> list[Fault]:
        """With paths that start from the item."""
        return self._groups[path]


def cron_jobs(text: str, others: Counter[str]) -> Iterator[Manifest]:
    """Yields each CronJob, and counts other objects by kind. Raises DocumentError."""
    for parsed in definitions(text, is_kubernetes=True):
        faults, repeated = _ByItem(parsed.faults), _ByItem(parsed.repeated)
        for path, kind, node in _objects(parsed.node, "", ""):
            if kind == "CronJob" and isinstance(node.value, dict) and node.value:
                # Lists that were printed without `---` between them repeat the top-level keys.
                own = faults.within(path) + (faults.within("") if path else [])
                yield Manifest(node.line, _value(node), own, repeated.within(path))
                continue
            for fault in faults.within(path) + repeated.within(path):
                if fault.path == "kind":
                    raise DocumentError("got a second kind; put --- between objects", fault.line)
            others[kind[:60] or "without a kind"] += 1


def _objects(node: Node, path: str, kind: str) -> Iterator[tuple[str, str, Node]]:
    """Yields the node, or the items of a list, each after its path and kind."""
    keys = node.value if isinstance(node.value, dict) else {}
    if "kind" in keys and isinstance(keys["kind"].value, str):
        kind = keys["kind"].value
    if kind.endswith("List") and "items" in keys and isinstance(keys["items"].value, list):
        for index, item in enumerate(keys["items"].value):
            where = join(join(path, "items"), index)
            yield from _objects(item, where, kind.removesuffix("List"))
    else:
        yield path, kind, node


def _value(node: Node) -> Any:
    if isinstance(node.value, dict):
        return {key: _value(value) for key, value in node.value.items()}
    if isinstance(node.value, list):
        return [_value(item) for item in node.value]
    if not node.plain:
        return node.value
    if node.value in _WORDS:
        return _WORDS[node.value]
    digits = node.value if node.value.startswith("_") else node.value.replace("_", "")
    if integer := _INTEGER.fullmatch(digits):
        is_octal = re.fullmatch(r"0o?[0-7]+", integer[1])
        return int(digits, 16 if "x" in digits.lower() else 8 if is_octal else 10)
    if _FLOAT.fullmatch(digits) and math.isfinite(number := float(digits)):
        return int(number) if number.is_integer() and abs(number) < 2**53 else number
    return node.value
