"""Conditions on one value of a JSON response, such as `job.state=done|skipped`."""

import json
import unicodedata
from dataclasses import dataclass
from typing import TypeVar

LENGTH_MAX = 1024
MISSING = object()  # the value at a path that a document lacks

_PYTHON_LITERALS = {"True": True, "False": False, "None": None}

_T = TypeVar("_T")
Path = tuple[str, ...]


class AmbiguousValueError(ValueError):
    """Unquoted text looks like several values or conditions. The message says what is expected."""


@dataclass(frozen=True)
class Condition:
    """Holds if the value at `path` is one of `values`, or else as `is_present` requires."""

    path: Path
    values: tuple[object, ...]
    is_present: bool | None = None

    @classmethod
    def parse(cls, text: str) -> Condition:
        """Raises ValueError."""
        subject, _, test = text.strip().rpartition(" is ")
        if "=" not in text and test in ("present", "absent"):
            return cls(parse_path(subject.strip()), (), is_present=test == "present")
        path, _, wanted = (part.strip() for part in text.partition("="))
        if path.endswith(("!", "<", ">", "~")) or wanted.startswith("="):
            raise ValueError("the only operator is =")
        choices = wanted.split("|") if decoded(wanted) is MISSING else [wanted]
        choices = [each.strip() for each in choices]
        literals = [_PYTHON_LITERALS[each] for each in choices if each in _PYTHON_LITERALS]
        return cls(parse_path(path), (*map(_parse_value, choices), *literals))

    def holds(self, document: object) -> bool:
        found = value_at(document, self.path)
        if self.is_present is not None:
            return document is not MISSING and (found not in (MISSING, None)) == self.is_present
        # In Python, True equals 1.
        return any(
            composed(found) == composed(value)
            and isinstance(found, bool) == isinstance(value, bool)
            for value in self.values
        )


def composed(value: _T) -> _T | str:
    """Gives text one of the two encodings of accents, which look the same in a job file."""
    return unicodedata.normalize("NFC", value) if isinstance(value, str) else value


def parse_path(text: str) -> Path:
    """Reads keys and list indexes between dots, or a JSON Pointer. Raises ValueError."""
    if text.startswith("/"):
        return tuple(key.replace("~1", "/").replace("~0", "~") for key in text.split("/")[1:])
    keys = tuple(text.split("."))
    if not all(keys) or keys[0] == "$" or "[" in text:
        raise ValueError("not a path")
    return keys


def _parse_value(text: str) -> object:
    if (value := decoded(text)) is not MISSING:
        return value
    if not text or text.startswith(("'", '"')):
        raise ValueError("not a value")
    if "," in text or "=" in text:
        raise AmbiguousValueError(
            "one condition, such as state=done|skipped; put a value with , or = in double quotes"
        )
    return text


def value_at(document: object, path: Path) -> object:
    for key in path:
        if isinstance(document, dict):
            document = document.get(key, MISSING)
        elif isinstance(document, list) and key.isdecimal() and int(key) < len(document):
            document = document[int(key)]
        else:
            return MISSING
    return document


def decoded(text: str | bytes) -> object:
    """The value of a JSON text, or MISSING if it is invalid."""
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return MISSING


def described(document: object, path: Path) -> str:
    """What a response has at a path, for a message."""
    if document is MISSING:
        return "the body is not JSON of at most 1 MiB"
    found = value_at(document, path)
    shown = "missing" if found is MISSING else json.dumps(found, ensure_ascii=False)
    return f"{'.'.join(path)} is {shown}"
