"""The rules for a run's list of parts. The worker and the leader both check a list with them."""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple
lazy from numbers import Integral
lazy from uuid import UUID

LISTING = "_list"  # the reserved part, whose run lists the others
LISTED = (LISTING,)  # the `parts` of a job whose runs list their own
FEATURE = "listed-parts"  # what a worker must support to get any child of such a job
INVALID = "parts-invalid"  # the kind of the error
PAYLOAD_KEYS = {"shell": "parts_command", "http": "parts_url"}  # by built-in handler

NAMES_MAX = 10_000
BYTES_MAX = 512 * 1024  # of all names together
ITEMS_MAX = 1_000_000  # with duplicates, so that an endless list fails
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")  # of a part or a host
NAME_ALLOWED = "1 to 128 of A-Z a-z 0-9 . _ -, beginning with a letter or digit"

_SHOWN_CHARS_MAX = 60
_INTEGER_MAX = 10**128
_USE_IDS = "list IDs, and look up the rest in the handler"
_USE_GROUPS = "list groups or ranges instead, and loop over each in the handler"


class InvalidPartsError(ValueError):
    """No part of the list may start. The message names the first bad item and the remedy."""


class PartList(NamedTuple):
    names: tuple[str, ...]  # distinct, in the order of their first appearance
    duplicate_count: int


def checked(items: object, has_secret: Callable[[str], bool] | None = None) -> PartList:
    """Reads a list of names, integers or UUIDs, or raises `InvalidPartsError`.

    An exception from the iterable itself passes through.
    """
    names = ListBuilder(has_secret)
    for item in iterable(items):
        names.add(item)
    return names.result()


def iterable(items: object) -> Iterable[object]:
    """Returns `items`, or raises `InvalidPartsError` if it cannot be a list of names."""
    if _is_table(items):
        raise InvalidPartsError(
            f"expected a list of names, got a table ({type(items).__name__}); "
            'return one column of it, such as table["id"]'
        )
    if isinstance(items, str | bytes | bytearray | Mapping) or not isinstance(items, Iterable):
        raise InvalidPartsError(
            f"expected a list of names, got {_type_of(items)}; "
            'return a list such as ["a", "b"], or [] for no parts'
        )
    return items


def _is_table(items: object) -> bool:
    """A data frame iterates over its columns or their names. A query's `columns` is a method."""
    columns = getattr(items, "columns", None)
    return columns is not None and not callable(columns)


class ListBuilder:
    """Checks a list item by item, in bounded memory.

    Args:
        remedy: the advice for an invalid name.
    """

    def __init__(
        self, has_secret: Callable[[str], bool] | None = None, *, remedy: str = _USE_IDS
    ) -> None:
        self._has_secret = has_secret
        self._remedy = remedy
        self._names: dict[str, None] = {}
        self._size = 0
        self._count = 0

    def add(self, item: object) -> None:
        """Raises `InvalidPartsError` if the item is invalid or exceeds a limit."""
        self._count += 1
        name = _text(self._count, item)
        if name not in self._names:
            self._add_new(self._count, name)
        if self._count > ITEMS_MAX:
            raise _over_limit(self._count, name, f"{ITEMS_MAX:,} items", "list each name once")

    def result(self) -> PartList:
        return PartList(tuple(self._names), self._count - len(self._names))

    def _add_new(self, number: int, name: str) -> None:
        if self._has_secret is not None and self._has_secret(name):
            raise InvalidPartsError(f"item {number} contains a secret; {self._remedy}")
        if not NAME.fullmatch(name):
            raise InvalidPartsError(
                f"item {number}, {_shown(name)}, is not a valid name ({NAME_ALLOWED}); "
                f"{self._remedy}"
            )
        self._names[name] = None
        self._size += len(name)
        if len(self._names) > NAMES_MAX:
            raise _over_limit(number, name, f"{NAMES_MAX:,} names", _USE_GROUPS)
        if self._size > BYTES_MAX:
            raise _over_limit(number, name, f"{BYTES_MAX // 1024} KiB of names", "use shorter IDs")


def _text(number: int, item: object) -> str:
    if isinstance(item, str):
        name = str.__str__(item)  # of a string enum, the value
    elif isinstance(item, UUID):
        name = str(item)
    elif not isinstance(item, bool) and isinstance(item, Integral):
        if abs(int(item)) >= _INTEGER_MAX:
            raise InvalidPartsError(f"item {number} has more than 128 digits; use shorter IDs")
        name = str(int(item))
    else:
        is_row = hasattr(item, "__getitem__") and not isinstance(item, bytes)
        remedy = "list only the ID of each row" if is_row else _USE_IDS
        raise InvalidPartsError(
            f"item {number} is {_type_of(item)}, not a string, an integer or a UUID; {remedy}"
        )
    return name


def _over_limit(number: int, name: str, limit: str, remedy: str) -> InvalidPartsError:
    return InvalidPartsError(
        f"item {number}, {_shown(name)}, exceeds the limit of {limit}; {remedy}"
    )


def _shown(name: str) -> str:
    return ascii(name[:_SHOWN_CHARS_MAX]) + ("..." if len(name) > _SHOWN_CHARS_MAX else "")


def _type_of(value: object) -> str:
    return "None" if value is None else f"a value of type {type(value).__name__}"
