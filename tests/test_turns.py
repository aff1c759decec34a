"""The semaphore that admits callers in turns."""

import asyncio
import random
from collections import Counter

import pytest

from tocsin_node.runtime.turns import Turns


async def test_callers_take_turns_and_each_keeps_its_own_order():
    turns, order = Turns(1), []

    async def work(name):
        async with turns.slot(name[0]):
            order.append(name)
            await asyncio.sleep(0)

    await asyncio.gather(*map(work, ["a1", "a2", "a3", "a4", "b1", "b2", "c1"]))
    assert order[0] == "a1"
    assert [sorted(order[1:4]), sorted(order[4:6]), order[6]] == [
        ["a2", "b1", "c1"],
        ["a3", "b2"],
        "a4",
    ]


@pytest.mark.parametrize("seed", range(20))
async def test_bounds_hold_and_nothing_leaks_when_waits_are_cancelled(seed):
    turns, held, chance = Turns(4, 2), Counter(), random.Random(seed)

    async def work(caller):
        async with turns.slot(caller):
            held[caller] += 1
            try:
                assert held.total() <= 4
                assert held[caller] <= 2
                for _ in range(chance.randrange(6)):
                    await asyncio.sleep(0)
            finally:
                held[caller] -= 1

    tasks = []
    for _ in range(100):
        tasks += [asyncio.create_task(work(chance.choice("aaabcd"))) for _ in range(3)]
        await asyncio.sleep(0)
        chance.choice(tasks[-30:]).cancel()
    results = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), 20)
    assert not [each for each in results if isinstance(each, Exception)]
    assert (turns._free, turns._held, turns._waiting, turns._next) == (4, {}, {}, {})
