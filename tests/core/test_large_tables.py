"""The tables that grow with every timer must not all be resized by one log entry."""

import sys
from itertools import pairwise

from tests.support.machine import NAME, Machine
from tocsin_node.core import command as c


def test_no_entry_resizes_two_of_the_large_tables():
    m = Machine()
    m.done(c.UseSchema(8))
    m.create(every_s=0)

    def sizes_after_entry():
        keys = [m.request() for _ in range(25)]
        m.apply(*(c.TriggerJob(key, NAME, None, delay_ms=1_000, key=key.id) for key in keys))
        state, own = m.state, m.state.run_indexes[NAME]
        tables = state.runs, state.waiting, own.runs, own.pending, state.keyed.of_job(NAME)
        assert {len(table) for table in tables} == {len(state.runs)}
        return [sys.getsizeof(table) for table in (*tables, state.requests)]

    sizes = [sizes_after_entry() for _ in range(480)][240:]
    resized = [sum(map(int.__ne__, *pair)) for pair in pairwise(sizes)]
    assert (sum(resized), max(resized)) == (6, 1)
