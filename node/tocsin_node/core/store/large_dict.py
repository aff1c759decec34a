"""Makes very large dicts resize faster, and at different times.

CPython stores no hashes in a dict whose keys are all strings, so a resize reads every string. That
blocks the event loop for 50 to 100 ms at 100,000 keys, and several times longer at a million. A
dict that has ever held another kind of key stores its hashes. It resizes in a quarter of the time,
and needs 8 more bytes per key.
"""

from typing import Any, TypeVar

STAGGER_EVERY = 64  # keys that are added between calls of `stagger`

_Table = TypeVar("_Table", bound=dict[Any, Any])


def keep_hashes(table: _Table) -> _Table:
    """Makes an empty dict store its hashes until it is cleared, and returns it."""
    table[None] = None
    del table[None]
    return table


def stagger(*tables: object) -> None:
    """Keeps dicts that grow in step from resizing together. Their contents do not change.

    CPython resizes a dict when its entries are used up, and does not reuse a deleted one. Each
    table therefore wastes a different number of entries. None may have the empty string as a key.
    """
    for waste, table in enumerate(tables, start=1):
        if isinstance(table, dict):
            for _ in range(waste):
                table[""] = None
                del table[""]
