"""Reads values from a YAML tree, collecting errors."""

from tocsin._input.tree import Fault, Tree, shown


def as_list(value: Tree, path: str, faults: list[Fault]) -> list[Tree]:
    """Reads a list. A single value counts as a list of one item."""
    if value is None:
        return []
    if isinstance(value, dict):
        faults.append(Fault(path, "got a mapping, expected a list"))
        return []
    return value if isinstance(value, list) else [value]


def as_text(value: Tree, path: str, faults: list[Fault]) -> str:
    if value is not None and not isinstance(value, str):
        faults.append(Fault(path, f"got {shown(value)}, expected text; put the value in quotes"))
        return ""
    return value or ""
