"""Configuration errors, and the conversion of pydantic's errors to faults."""

import difflib
from typing import Any, TypeVar

from pydantic import (
    ValidationError,
)

from tocsin._input.tree import Fault, Tree, join
from tocsin_node.config._sections import (
    Section,
)
from tocsin_node.config._values import (
    mismatch,
)

SectionT = TypeVar("SectionT", bound=Section)


class ConfigError(Exception):
    """A configuration that no node may start with.

    Attributes:
        source: the file.
        faults: everything that is wrong, in the order of the file's sections.
    """

    def __init__(self, source: str, faults: list[Fault]) -> None:
        self.source = source
        self.faults = faults
        super().__init__(source, faults)

    def __str__(self) -> str:
        if len(self.faults) == 1:
            return f"{self.source}: {self.faults[0]}"
        lines = [f"{self.source}: {len(self.faults)} errors", *map(str, self.faults)]
        return "\n  ".join(lines)


class UnknownNode(Exception):
    """A node id that the file does not list."""

    def __init__(self, source: str, node_id: str, known: tuple[str, ...]) -> None:
        self.node_id = node_id
        self.known = known
        super().__init__(
            f"{source} has no node {node_id!r}; it lists {', '.join(known)}: pass one of them, "
            "or add the node to the file on every machine"
        )


def unknown_key(key: str, known: tuple[str, ...]) -> str:
    close = difflib.get_close_matches(key, known, n=1)
    hint = f"; did you mean {close[0]}?" if close else ""
    return f"got an unknown key, expected one of {', '.join(known)}{hint}"


def keys_of(model: type[Section]) -> tuple[str, ...]:
    return tuple(field.alias or name for name, field in model.model_fields.items())


def validated(model: type[SectionT], raw: Tree, path: str, faults: list[Fault]) -> SectionT | None:
    try:
        return model.model_validate(raw)
    except ValidationError as error:
        known = keys_of(model)
        for detail in error.errors(include_url=False):
            where = path
            for key in detail["loc"]:
                where = join(where, key)
            faults.append(Fault(where, _message(detail, known)))
        return None


def _message(detail: Any, known: tuple[str, ...]) -> str:
    """Converts a pydantic error to the message of a fault."""
    match detail["type"]:
        case "value_error":
            return str(detail["ctx"]["error"])
        case "missing":
            return "got nothing, expected a value"
        case "extra_forbidden":
            return unknown_key(str(detail["loc"][-1]), known)
        case "literal_error":
            return mismatch(detail["input"], detail["ctx"]["expected"].replace("'", ""))
        case "model_type":
            return mismatch(detail["input"], f"the keys {', '.join(known)}")
        case _:
            return mismatch(detail["input"], str(detail["msg"]))
