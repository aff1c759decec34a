"""When the next batch enters the log: a lone request at once, others with what else has come."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from tocsin_node.raft._proposals import (
    ANSWER_DELAY_TURNS,
    CALL_GAP_S,
    CALL_PAUSE_S,
    HERD_BYTES,
    HERD_HOLD_S,
    HOLD_S,
    Proposals,
)
from tocsin_node.raft.options import RaftOptions

SMALL = b"x"
LARGE = bytes(HERD_BYTES // 2)


class Clock:
    """What a queue asks of its loop."""

    def __init__(self) -> None:
        self.now = 100.0
        self.create_future = asyncio.get_running_loop().create_future
        self.call_soon = asyncio.get_running_loop().call_soon

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> Any:
        return None


class Queue:
    """A queue whose batches are applied as soon as they are closed."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.index = 0
        self.proposals = Proposals(RaftOptions(), self.clock, lambda: None)  # type: ignore[arg-type]

    def put(self, *commands: bytes, reserved: bool = False) -> None:
        for command in commands:
            self.proposals.submit([command], len(command), term=1, reserved=reserved)

    def apply(self) -> None:
        units, ops = self.proposals.take()
        self.index += 1
        self.proposals.begin(self.index, 1, ops, units)
        self.proposals.applied(self.index, 1, [None] * ops)

    def held_s(self) -> float:
        """For how long the next batch is held, if nothing else comes."""
        began = self.clock.now
        while self.proposals.is_held():
            self.clock.now += 0.0005
        return self.clock.now - began


async def test_a_lone_request_never_waits() -> None:
    queue = Queue()
    for _ in range(3):
        queue.put(LARGE, reserved=True)
        assert queue.held_s() == 0
        queue.apply()


@pytest.mark.parametrize("command", [SMALL, LARGE])
async def test_after_several_requests_the_next_waits_for_as_many(command: bytes) -> None:
    queue = Queue()
    queue.put(*[command] * 3)
    queue.apply()
    queue.put(command)
    assert queue.held_s() == pytest.approx(HOLD_S, abs=0.001)
    queue.apply()
    queue.put(*[command] * 3)
    queue.apply()
    queue.put(*[command] * 3)
    assert queue.held_s() == 0


async def test_between_the_entries_of_a_herd_there_is_a_pause_that_a_full_one_ends() -> None:
    queue = Queue()
    queue.put(*[LARGE] * 3, reserved=True)
    queue.apply()
    queue.put(*[LARGE] * 3, reserved=True)
    assert queue.held_s() == pytest.approx(HERD_HOLD_S, abs=0.001)
    queue.apply()
    queue.put(*[LARGE] * (RaftOptions().max_batch_bytes // len(LARGE) + 1), reserved=True)
    assert queue.held_s() == 0


async def test_a_pause_that_was_cut_short_does_not_outlast_the_next() -> None:
    loop = asyncio.get_running_loop()
    woken = asyncio.Event()
    proposals = Proposals(RaftOptions(), loop, woken.set)

    def batch(*sizes: int) -> None:
        for size in sizes:
            proposals.submit([bytes(size)], size, term=1, reserved=len(sizes) > 2)
        units, ops = proposals.take()
        proposals.begin(1, 1, ops, units)
        proposals.applied(1, 1, [None] * ops)

    batch(*[HERD_BYTES] * 3)
    proposals.submit([SMALL], 1, term=1, reserved=False)
    assert proposals.is_held()
    timer = proposals._hold_timer
    assert timer is not None
    batch(1, 1)
    assert timer.cancelled()
    proposals.submit([SMALL], 1, term=1, reserved=False)
    woken.clear()
    assert proposals.is_held()
    async with asyncio.timeout(20):
        await woken.wait()
    assert not proposals.is_held()


async def test_after_an_entry_of_a_herd_others_have_some_turns_of_the_loop() -> None:
    queue = Queue()
    for command, turns in ((SMALL, 0), (LARGE, ANSWER_DELAY_TURNS)):
        made = [
            queue.proposals.submit([command], len(command), term=1, reserved=True) for _ in range(3)
        ]
        queue.apply()
        for _ in range(turns):
            assert not any(one.future.done() for one in made)
            await asyncio.sleep(0)
        assert all(one.future.done() for one in made)


@pytest.mark.parametrize(
    ("command", "calls", "pause_s"),
    [(SMALL, 4, 0), (LARGE, 0, 0), (LARGE, 4, 4 * CALL_GAP_S), (LARGE, 999, CALL_PAUSE_S)],
    ids=["no herd", "no calls", "a few calls", "endless calls"],
)
async def test_a_herd_pauses_for_a_bounded_time_while_calls_arrive(command, calls, pause_s):
    queue, timers = Queue(), []
    queue.clock.call_at = lambda when, callback: timers.append((when, callback)) or "a timer"
    made = [queue.proposals.submit([command], len(command), term=1, reserved=True) for _ in "abc"]
    began, queue.proposals.call_arrived = queue.clock.now, calls > 0
    queue.apply()
    while timers:
        assert queue.proposals.is_held()
        assert not made[0].future.done()
        calls -= 1
        queue.proposals.call_arrived = calls > 0
        queue.clock.now, callback = timers.pop()
        callback()
    assert queue.clock.now - began == pytest.approx(pause_s)
    assert await asyncio.gather(*(one.future for one in made)) == [[None]] * 3


async def test_what_was_applied_in_time_is_no_failure() -> None:
    queue = Queue()
    made = [queue.proposals.submit([LARGE], len(LARGE), term=1, reserved=True) for _ in range(3)]
    queue.apply()
    made[0].expire(10)
    assert made[0].future.result() == [None]
