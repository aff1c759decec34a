"""Full collections of garbage: none by themselves, and none while the node leads."""

import asyncio
import gc
import subprocess
import sys
import weakref
from collections import deque

from tests.properties.world import World
from tests.support.leader import Node
from tocsin_node.core.model import Schedule, ScheduleKind
from tocsin_node.core.snapshot import Captured, capture
from tocsin_node.runtime import gc_tuning

PATIENCE_S = 20.0
GROWTH = """
import gc
from tocsin_node.runtime import gc_tuning
gc_tuning.set_thresholds()
before = gc.get_stats()[2]["collections"]
kept = [[number] for number in range(500_000)]
cycles = 0
class Node: pass
for _ in range(50_000):
    node = Node()
    node.me = node
young = gc.get_stats()[0]["collections"] + gc.get_stats()[1]["collections"]
print(gc.get_stats()[2]["collections"] - before, young > 0)
"""


class _Cycle:
    def __init__(self) -> None:
        self.me = self


def test_a_heap_that_grows_is_not_looked_through_as_a_whole() -> None:
    done = subprocess.run(
        [sys.executable, "-c", GROWTH], capture_output=True, text=True, check=True, timeout=60
    )
    assert done.stdout.split() == ["0", "True"]


async def test_a_full_collection_waits_until_the_node_does_not_lead() -> None:
    leads = True
    asked = 0

    def is_leader() -> bool:
        nonlocal asked
        asked += 1
        return leads

    gc.disable()
    try:
        cycle = _Cycle()
        gone = weakref.ref(cycle)
        del cycle
        task = asyncio.create_task(gc_tuning.collect_periodically(is_leader, every_s=0.001))
        async with asyncio.timeout(PATIENCE_S):
            while asked < 3:
                await asyncio.sleep(0.001)
            assert gone() is not None
            leads = False
            while gone() is not None:
                await asyncio.sleep(0.001)
        task.cancel()
    finally:
        gc.enable()
        gc.unfreeze()


async def test_what_became_garbage_after_it_was_kept_out_of_collections_goes_too() -> None:
    gc.disable()
    try:
        cycle = _Cycle()
        gone = weakref.ref(cycle)
        gc.collect()
        gc.freeze()
        del cycle
        gc.collect()
        assert gone() is not None
        task = asyncio.create_task(gc_tuning.collect_periodically(lambda: False, every_s=0.001))
        async with asyncio.timeout(PATIENCE_S):
            while gone() is not None:
                await asyncio.sleep(0.001)
        task.cancel()
    finally:
        gc.enable()
        gc.unfreeze()


async def test_a_leader_puts_it_off_for_a_day_at_most() -> None:
    asked = 0

    def leads() -> bool:
        nonlocal asked
        asked += 1
        return True

    gc.disable()
    try:
        cycle = _Cycle()
        gone = weakref.ref(cycle)
        del cycle
        task = asyncio.create_task(gc_tuning.collect_periodically(leads, every_s=0.001))
        async with asyncio.timeout(PATIENCE_S):
            while gone() is not None:
                await asyncio.sleep(0.001)
        task.cancel()
        assert asked > gc_tuning.POSTPONEMENTS_MAX
    finally:
        gc.enable()
        gc.unfreeze()


def test_no_collection_goes_through_the_references_that_a_snapshot_copies() -> None:
    world = World(1)
    for _ in range(100):
        world.step()
    copies: list[list[object]] = []

    def untrack(references: list[object]) -> None:
        assert gc.is_tracked(references)
        gc_tuning.untrack(references)
        copies.append(references)

    captured = Captured(world.state, on_copied=untrack)
    while captured.copy_on():
        pass
    gc.collect()
    assert any(references for references in copies)
    assert not any(gc.is_tracked(references) for references in copies)


async def test_no_collection_goes_through_names_of_which_there_may_be_a_million() -> None:
    """While jobs are loaded hardly anything else is made: so a list that grows long stays young."""
    others = _looked_through("default/0", "r1")  # of other tests; kept alive, so ids stay unique
    node = Node()
    noon = Schedule(ScheduleKind.CRON, cron="0 12 * * *")
    for number in range(100):
        await node.create(f"default/{number}", schedules=(noon,))
    assert len(node.state.due.jobs(2**60, 100)) == 100
    assert _looked_through("default/0", "r1").keys() <= others.keys()
    node.replica.restore(capture(node.state).chunks())()
    assert len(node.replica.state.due.jobs(2**60, 100)) == 100
    assert _looked_through("default/0", "r1").keys() <= others.keys()


def _looked_through(*firsts: str) -> dict[int, object]:
    """By id, long lists that begin with one of these, and that a collection would go through."""
    found = [each for each in gc.get_objects() if type(each) in (list, deque)]
    return {id(each): each for each in found if len(each) >= 100 and each[0] in firsts}
