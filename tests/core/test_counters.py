"""Lease counters of names that are no longer used."""

from tocsin_node.core.model import ScopeKind
from tocsin_node.core.store.counters import LeaseCounters


def test_unused_counters_do_not_accumulate_and_used_ones_stay():
    removed = []
    counters = LeaseCounters(ScopeKind.KEY, {}, removed.append)
    for number in range(10):
        counters[f"busy{number}"].leased = 1
    for number in range(1_000):
        counters[f"brief{number}"].leased += 1
        counters.remove_unused()
        counters[f"brief{number}"].leased -= 1
        assert len(counters) <= 22
    assert sum(counter.leased for counter in counters.values()) == 10
    assert len(removed) + len(counters) == 1_010
