"""When a worker sends the reports of its attempts."""

import asyncio
import collections
import math

import pytest

from tocsin import Worker
from tocsin.worker._attempts import _reports
from tocsin.worker._attempts._reports import FEW_BEHIND, NEXT_END_WITHIN, SHORT_ATTEMPT, Reports
from tocsin.worker._lease import Lease

AT_ONCE = -math.inf


class Stream:
    def __init__(self, slots=8):
        self.unacknowledged = {}
        self.reports = Reports(self.unacknowledged, slots)

    def end(self, now, took=0.001):
        key = f"a/b/{len(self.unacknowledged)}", 1
        end = self.unacknowledged[key] = Lease(key, 1, 30, 60, now - took, now + 30), b""
        self.reports.add([end], now)

    def due(self, running=1, is_busy=False, refill=0):
        return self.reports.due(is_busy=is_busy, running=running, refill=refill)


def test_a_short_attempt_waits_for_the_next_only_while_others_run():
    stream = Stream()
    stream.end(10)
    assert stream.due() == 10 + NEXT_END_WITHIN
    stream.end(10.004)
    assert stream.due() == 10.004 + NEXT_END_WITHIN
    assert stream.due(running=0) == AT_ONCE


def test_the_wait_has_a_limit_however_many_attempts_end():
    stream = Stream(slots=32)
    for number in range(13):
        stream.end(10 + 0.004 * number)
    assert stream.due() == 10 + SHORT_ATTEMPT


def test_a_prefetching_worker_waits_briefly_for_the_last_runs_of_its_queue():
    stream = Stream()
    for _ in range(20):
        stream.end(10)
    assert stream.due(refill=21) == 10 + NEXT_END_WITHIN
    assert stream.due(refill=21, running=0) == stream.due(refill=20) == stream.due() == AT_ONCE


def test_a_long_attempt_frees_its_slot_at_once():
    stream = Stream()
    stream.end(10)
    stream.end(10.001, took=2 * SHORT_ATTEMPT)
    assert stream.due() == stream.due(is_busy=True) == AT_ONCE


def test_a_small_worker_pauses_only_when_the_leader_is_behind():
    stream = Stream()
    for now in 10, 10.001:
        stream.end(now, took=1)
        assert stream.due() == AT_ONCE
        frame = stream.reports.next_frame(now)
    stream.end(10.002, took=1)
    assert stream.due() == 10.001 + FEW_BEHIND
    stream.reports.answered(frame.seq)
    assert stream.due() == AT_ONCE


def test_a_large_worker_sends_at_intervals():
    stream = Stream(slots=200)
    stream.end(10)
    assert stream.due() == AT_ONCE
    frame = stream.reports.next_frame(10)
    stream.end(10.001)
    assert stream.due() == 10 + _reports.REPORT_BEHIND
    stream.reports.answered(frame.seq)
    assert stream.due() == 10 + _reports.REPORT_EVERY


@pytest.mark.parametrize(("slots", "enough"), [(200, 12), (2_000, 32)])
def test_a_large_worker_that_is_half_full_collects_a_few_reports(slots, enough):
    stream, half = Stream(slots), slots // 2
    stream.end(10)
    assert stream.due(running=half) == AT_ONCE
    stream.reports.answered(stream.reports.next_frame(10).seq)
    for _ in range(enough - 1):
        stream.end(10.001)
    assert stream.due(running=half) == 10 + _reports.FULL_EVERY
    assert stream.reports.held_slots(half) == enough - 1
    assert stream.due(running=half - 1) == 10 + _reports.REPORT_EVERY
    assert stream.reports.held_slots(half - 1) == 0
    stream.end(10.002)
    assert stream.due(running=half) == 10 + _reports.REPORT_EVERY
    assert stream.reports.held_slots(half) == 0


@pytest.fixture
def patient(monkeypatch):
    monkeypatch.setattr(_reports, "SHORT_ATTEMPT", 3_600)
    monkeypatch.setattr(_reports, "NEXT_END_WITHIN", 3_600)


async def test_slots_are_offered_again_only_with_their_reports(kit, patient):
    node = await kit.node()
    worker = Worker([node.address], slots=8)
    first_ended, go_on = asyncio.Event(), asyncio.Event()

    @worker.handler
    async def work(ctx):
        if ctx.run == "a/b/1":
            first_ended.set()
        else:
            await go_on.wait()

    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    await stream.credit(8, 0)
    stream.assign(kit.item("a/b/1", 41), kit.item("a/b/2", 41))
    await first_ended.wait()
    stream.assign(kit.item("a/b/3", 42), seq=2)
    await stream.credit(5, 2)  # the first attempt has ended, but its slot is not offered
    go_on.set()
    reports = await stream.frame("completions")
    assert sorted(reports.successes.runs) == ["a/b/1", "a/b/2", "a/b/3"]
    assert reports.credit.slots == 8


async def test_a_large_worker_does_not_offer_single_slots_between_reports(kit, monkeypatch):
    """Each would cause a grant, whose acknowledgement would offer the next one."""
    monkeypatch.setattr(_reports, "REPORT_BEHIND", 3_600)
    node = await kit.node()
    worker = Worker([node.address], slots=64)
    may_end, ended = collections.defaultdict(asyncio.Event), asyncio.Queue()

    @worker.handler
    async def work(ctx):
        await may_end[ctx.run].wait()
        ended.put_nowait(ctx.run)

    async def end(number):
        may_end[f"a/b/{number}"].set()
        await ended.get()

    kit.serve(worker)
    stream = await node.accept()
    stream.welcome()
    await stream.credit(64, 0)
    stream.assign(*(kit.item(f"a/b/{number}", 41) for number in range(60)))
    await stream.credit(4, 1)
    await end(0)
    assert (await stream.frame("completions")).credit.slots == 5
    await end(1)
    stream.assign(kit.item("a/b/60", 42), seq=2)
    await stream.credit(4, 2)  # one more slot is taken, and the second free one is not offered
    monkeypatch.undo()
    for number in range(61):
        may_end[f"a/b/{number}"].set()
