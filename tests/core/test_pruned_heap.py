"""The heap that is pruned in steps, and the end times that use it."""

import random
from types import SimpleNamespace

import pytest

from tocsin_node.core.model import ScopeKind
from tocsin_node.core.store.pauses_and_deadlines import EndTimes
from tocsin_node.core.store.pruned_heap import STEP, PrunedHeap


@pytest.mark.parametrize("seed", range(2))
def test_valid_items_come_in_order_and_a_push_checks_few(seed):
    rng, valid, checked = random.Random(seed), set(), []
    heap = PrunedHeap(lambda item: checked.append(item) or item in valid, distinct=True)
    for number in range(6_000):
        if number % 2_000 == 1_000:
            valid.difference_update(rng.sample(sorted(valid), len(valid) * 9 // 10))
        valid.add(item := (rng.randrange(800),))
        heap.push(item, 2 * len(valid) + 10)
        assert len(checked) <= STEP
        checked.clear()
        if rng.random() < 0.2:
            while heap.first() not in valid:
                heap.pop()
            assert heap.first() == min(valid)
            valid.remove(heap.pop())
    assert len(heap) < 2.2 * len(valid) + 10
    assert valid <= {heap.pop() for _ in range(len(heap))}
    assert heap.first() is None


def test_one_timer_does_not_pay_for_many_cancellations():
    def add(name):
        pauses[name] = SimpleNamespace(until_ms=len(pauses) + 1, kind=ScopeKind.JOB, name=name)
        end_times.add(pauses[name])

    pauses = {}
    end_times = EndTimes(pauses, {}, {})
    for number in range(5_000):
        add(str(number))
    for number in range(4_000):
        del pauses[str(number)]
    add("new")
    assert len(end_times._heap) >= 5_001 - STEP
    for _ in range(5_000 // STEP):
        add("new")
    assert len(end_times._heap) < 1_400
    assert {each.name for each in end_times.due(10_000, 10_000)} == set(pauses)
