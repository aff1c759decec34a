"""Dicts that hold very many names, and grow in short steps.

CPython keeps the hashes of a dict with nothing but strings in the strings, so a dict that grows has
to visit each of its names, wherever they lie: 50 to 100 ms for 100,000 of them, several times that
for a million, and the event loop stands still meanwhile. Once a dict has held any other key, it
keeps the hashes itself. Then the same takes a quarter of the time, for 8 bytes a name more.
"""

from __future__ import annotations

from typing import Any, TypeVar

_Table = TypeVar("_Table", bound=dict[Any, Any])


def keep_hashes(table: _Table) -> _Table:
    """The dict, still empty, so that it grows in short steps until it is cleared."""
    table[None] = None
    del table[None]
    return table
