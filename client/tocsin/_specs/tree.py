"""Reads values from a YAML tree, collecting what is wrong."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tocsin._strict_yaml import Tree, join, shown


def as_list(value: Tree, path: str, faults: list[str]) -> list[Tree]:
    """A list; one value alone stands for a list of it."""
    if value is None:
        return []
    if isinstance(value, dict):
        faults.append(f"{path}: got a mapping, expected a list")
        return []
    return value if isinstance(value, list) else [value]


def as_text(value: Tree, path: str, faults: list[str]) -> str:
    if value is not None and not isinstance(value, str):
        faults.append(f"{path}: got {shown(value)}, expected text")
        return ""
    return value or ""


def check_keys(
    tree: Mapping[str, Tree], known: Sequence[str], path: str, faults: list[str]
) -> None:
    faults += [
        f"{join(path, key)}: unknown key, expected one of {', '.join(known)}"
        for key in tree
        if key not in known
    ]
