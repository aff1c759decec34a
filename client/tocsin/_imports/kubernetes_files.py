"""Finds the CronJobs in manifests."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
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
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")


@dataclass(frozen=True)
class Manifest:
    """A CronJob, with the faults of its YAML, such as a repeated key."""

    line: int
    value: dict[str, Any]
    faults: Sequence[Fault]


def cron_jobs(text: str, others: Counter[str]) -> Iterator[Manifest]:
    """Yields each CronJob, and counts other objects by kind. Raises DocumentError."""
    for parsed in definitions(text):
        yield from _search(parsed.node, "", parsed.faults, others, "")


def _search(
    node: Node, path: str, faults: Sequence[Fault], others: Counter[str], kind: str
) -> Iterator[Manifest]:
    keys = node.value if isinstance(node.value, dict) else {}
    if "kind" in keys and isinstance(keys["kind"].value, str):
        kind = keys["kind"].value
    if kind.endswith("List") and "items" in keys and isinstance(keys["items"].value, list):
        for index, item in enumerate(keys["items"].value):
            where = join(join(path, "items"), index)
            yield from _search(item, where, faults, others, kind.removesuffix("List"))
    elif kind == "CronJob" and keys:
        # Objects that were printed one after another without `---` repeat the top-level keys.
        own = [f for f in faults if f.path.startswith(path) or not f.path.startswith("items[")]
        yield Manifest(node.line, _value(node), own)
    else:
        if repeated := next((fault for fault in faults if fault.path == join(path, "kind")), None):
            raise DocumentError("got a second kind; put --- between objects", repeated.line)
        others[kind[:60] or "without a kind"] += 1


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
