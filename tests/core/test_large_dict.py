"""Dicts of very many names keep the hashes themselves, as long as Python does as it did."""

import sys
from typing import Any

from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.state import State

NAMES = [f"default/job-{number}" for number in range(1_000)]


def test_a_dict_that_keeps_hashes_is_as_any_other_and_larger() -> None:
    plain, kept = dict.fromkeys(NAMES), keep_hashes({})
    kept.update(zip(NAMES, [None] * len(NAMES), strict=True))
    assert kept == plain
    assert list(kept) == NAMES
    assert sys.getsizeof(kept) > sys.getsizeof(plain)


def test_the_tables_of_a_state_keep_them() -> None:
    state = State()
    tables: list[dict[str, Any]] = [
        state.jobs,
        state.runs,
        state.requests,
        state.run_indexes,
        state.waiting,
        state.leases,
    ]
    for table in tables:
        assert _size_with_a_name(table) > _size_with_a_name(dict.__new__(type(table)))


def _size_with_a_name(table: dict[str, Any]) -> int:
    table[NAMES[0]] = None
    return sys.getsizeof(table)
