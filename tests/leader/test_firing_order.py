"""Who goes first when more jobs are due than can fire at once."""

import asyncio
import random
from collections import Counter

import pytest
from msgspec.structs import replace

from tests.support.leader import T0_MS, Node, virtual
from tests.support.machine import Machine
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.access import NamespacePolicy
from tocsin_node.core.model import EventKind, Notify, Overlap, RetryPolicy, Schedule, ScheduleKind
from tocsin_node.leader import ticker
from tocsin_node.leader.firing_order import (
    GATHER_ABOVE,
    GROUP_MS,
    WAVE_TURN,
    FiringOrder,
)
from tocsin_node.runtime.gathering import GATHER_MS

DUE_MS = T0_MS + 60_000
HERD = 3_000


@pytest.fixture
def small_batches(monkeypatch) -> None:
    monkeypatch.setattr(ticker, "BATCH_MAX", 40)


def at(time_ms: int = DUE_MS) -> dict:
    return {"schedules": (Schedule(ScheduleKind.AT, at_time_ms=time_ms),)}


def fired(node: Node) -> list[str]:
    return [command.name for _, command, _ in node.engine.applied(c.Fire)]


async def store_herd(node: Node, **job) -> None:
    for number in range(HERD):
        await node.create(f"big/j{number}", **at(), **job)


def slow_down(node: Node) -> None:
    """Each proposal takes half a second, so that the herd takes seconds to fire."""
    propose = node.engine.propose_many

    async def slowly(*args, **options):
        await asyncio.sleep(0.5)
        return await propose(*args, **options)

    node.engine.propose_many = slowly


async def cap(node: Node, namespace: str, priority: int | None) -> None:
    await node.propose(c.UseSchema(6))
    policy = NamespacePolicy(namespace, max_priority=priority)
    await node.propose(c.ApplyAccess(node.request(), namespaces=(policy,)))


@pytest.mark.slow
@pytest.mark.parametrize("elected_late", [False, True])
@virtual
async def test_first_jobs_then_priorities_then_namespace_turns(elected_late) -> None:
    async with Node() as node:
        await store_herd(node)
        for name, priority in (("big/urgent", 9), ("big/high", 8), ("low/only", 0)):
            await node.create(name, priority=priority, **at())
        for number in range(3):
            await node.create(f"small/j{number}", **at())
        if elected_late:
            await node.depose()
            await asyncio.sleep(63)
            node.elect()
        await asyncio.sleep(70)
    order = fired(node)
    assert set(order[:3]) == {"big/urgent", "low/only", "small/j0"}
    assert order[3:8] == ["big/high", "big/j0", "small/j1", "big/j1", "small/j2"]
    assert len(order) == len(set(order)) == HERD + 6


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
@virtual
async def test_jobs_of_a_later_second_do_not_wait_for_the_herd_of_their_own_team() -> None:
    async with Node() as node:
        await store_herd(node, priority=9)
        later = [f"big/later{number}" for number in range(20)]
        for name in later:
            await node.create(name, priority=0, **at(DUE_MS + 1_000))
        slow_down(node)
        await asyncio.sleep(80)
    order = fired(node)
    assert max(map(order.index, later)) < HERD / 3  # a second's worth, and one turn
    assert len(order) == HERD + 20


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
@virtual
async def test_a_trigger_a_retry_and_a_notification_do_not_wait_for_the_herd() -> None:
    async with Node() as node:
        await node.propose(c.UseSchema(6))
        await store_herd(node, queue="herd")
        await node.create("small/job", retry=RetryPolicy(2, 1, 1_000, 1))
        await node.create("small/alert", notify=Notify((EventKind.ATTEMPT_FAILED,)))
        worker = node.worker()
        await worker.greet()
        slow_down(node)
        await asyncio.sleep((DUE_MS - node.replica.clock.now_ms()) / 1_000 + 0.1)
        run = await node.trigger("small/job")
        (item,) = await worker.take()
        await worker.report(
            worker_pb2.Completions.Item(lease=item.lease, error={"kind": "x"}, retryable=True)
        )
        started = await worker.take_runs(2)
        assert run in started
        assert any(name.startswith("small/alert/") for name in started)
        assert len(fired(node)) < HERD


@virtual
async def test_a_cap_lowers_the_priority_at_which_a_namespace_fires() -> None:
    async with Node() as node:
        await cap(node, "loud", 3)
        for number in range(3):
            await node.create(f"loud/j{number}", priority=9, **at())
            await node.create(f"quiet/j{number}", **at())
        await asyncio.sleep(61)
    assert fired(node) == ["loud/j0", "quiet/j0", "quiet/j1", "quiet/j2", "loud/j1", "loud/j2"]


@pytest.mark.parametrize("when", ["before", "after", "earlier term", "lifted"])
@virtual
async def test_a_cap_lowers_the_priority_of_waiting_runs(when) -> None:
    async with Node() as node:
        if when != "after":
            await cap(node, "loud", 3)
        await node.create("loud/job", priority=9, overlap=Overlap.ALLOW)
        await node.create("quiet/job")
        runs = [await node.trigger("loud/job"), await node.trigger("quiet/job")]
        if when in ("earlier term", "lifted"):
            await node.depose()
            node.elect()
        worker = node.worker()
        await worker.greet(credit=0)
        await asyncio.sleep(0.1)
        if when in ("after", "lifted"):
            await cap(node, "loud", 3 if when == "after" else None)
        await asyncio.sleep(0.1)
        worker.credit(1)
        assert await worker.take_runs(1) == [runs[when != "lifted"]]


@virtual
async def test_a_newcomer_does_not_wait_for_a_whole_round_of_busy_namespaces() -> None:
    async with Node() as node:
        worker = node.worker(slots=100)
        await worker.greet(credit=0)
        for team in range(10):
            await node.create(f"team{team}/job", overlap=Overlap.ALLOW)
            for _ in range(3):
                await node.trigger(f"team{team}/job")
        worker.credit(10)
        await worker.take_runs(10)
        await node.create("new/job")
        run = await node.trigger("new/job")
        worker.credit(1)
        assert await worker.take_runs(1) == [run]


def delays_ms(node: Node) -> list[int]:
    fires = node.engine.applied(c.Fire)
    return [stamp_ms - fire.decisions[0].due_time_ms for stamp_ms, fire, _ in fires]


@pytest.mark.parametrize(
    ("count", "groups", "late_ms"), [(28, 4, GROUP_MS), (200, 6, GROUP_MS), (1_500, 20, GATHER_MS)]
)
@virtual
async def test_jittered_jobs_fire_together_and_never_early(count, groups, late_ms) -> None:
    async with Node() as node:
        for number in range(count):
            await node.create(f"a/j{number}", jitter_ms=999, **at())
        await asyncio.sleep(62)
    assert len(delays_ms(node)) == count
    assert 0 == min(delays_ms(node)) < max(delays_ms(node)) <= late_ms
    stamps_ms = {stamp_ms for stamp_ms, _, _ in node.engine.applied(c.Fire)}
    assert len(stamps_ms - {DUE_MS}) <= groups


@virtual
async def test_a_jittered_job_waits_only_if_another_is_due_soon_after_it() -> None:
    async with Node() as node:
        for number in range(10):
            await node.create(f"a/j{number}", jitter_ms=999, **at(DUE_MS + 2_000 * number))
        await asyncio.sleep(90)
    assert delays_ms(node) == [0] * 10


@pytest.mark.parametrize("grace_ms", [0, 100])
@virtual
async def test_waiting_for_other_jobs_causes_no_misfire(grace_ms) -> None:
    async with Node() as node:
        for number in range(28):
            own = {"misfire_grace_ms": grace_ms} if number % 4 == 0 else {}
            await node.create(f"a/j{number}", jitter_ms=999, **own, **at())
        await asyncio.sleep(62)
    late = [fire.decisions[0].late for _, fire, _ in node.engine.applied(c.Fire)]
    assert late == [False] * 28


@virtual
async def test_a_job_that_is_added_while_others_wait_delays_none_beyond_the_limit() -> None:
    async with Node() as node:
        await asyncio.sleep(59.9)
        for number in range(90):
            await node.create(f"a/j{number}", jitter_ms=999, **at())
            await asyncio.sleep(0.001)
        await asyncio.sleep(2)
    assert len(delays_ms(node)) == 90
    assert 0 <= min(delays_ms(node)) <= max(delays_ms(node)) <= GROUP_MS


@virtual
async def test_a_group_of_jittered_jobs_is_granted_in_the_entry_that_fires_it() -> None:
    async with Node() as node:
        for number in range(28):
            await node.create(f"a/j{number}", jitter_ms=999, **at())
        worker = node.worker(slots=28)
        await worker.greet()
        before = len(node.engine.log)
        await asyncio.sleep(59)
        await worker.take_runs(28)
        assert len(node.engine.log) - before == 4


@pytest.mark.parametrize("busy", [False, True])
@virtual
async def test_a_report_waits_for_a_shared_entry_only_in_a_busy_second(busy) -> None:
    async with Node() as node:
        for number in range(5 * GATHER_ABOVE if busy else 20):
            await node.create(f"a/j{number}", jitter_ms=999, queue="other", **at())
        await node.create()
        worker = node.worker()
        await worker.greet()
        await asyncio.sleep((DUE_MS + 310 - node.replica.clock.now_ms()) / 1_000)
        await node.trigger()
        (item,) = await worker.take()
        sent_ms = node.replica.clock.now_ms()
        await worker.succeed(item.lease)
    ((stamp_ms, _, _),) = node.engine.applied(c.Complete)
    fire_stamps_ms = [each for each, _, _ in node.engine.applied(c.Fire) if each > sent_ms]
    assert stamp_ms == (min([*fire_stamps_ms, sent_ms + GATHER_MS]) if busy else sent_ms)


@virtual
async def test_gathered_runs_go_to_one_worker_at_a_time_and_the_workers_take_turns() -> None:
    async with Node() as node:
        for number in range(2 * GATHER_ABOVE):
            await node.create(f"a/j{number}", jitter_ms=999, **at())
        for name in ("w1", "w2"):
            await node.worker(worker_id=name, slots=1_000).greet()
        await asyncio.sleep(61.5)
    workers: dict[int, set[str]] = {}
    for stamp_ms, grant, _ in node.engine.applied(c.Grant):
        workers.setdefault(stamp_ms, set()).add(grant.worker_id)
    assert all(len(ids) == 1 for stamp_ms, ids in workers.items() if stamp_ms < DUE_MS + 1_000)
    counts = Counter(grant.worker_id for _, grant, _ in node.engine.applied(c.Grant))
    assert counts.total() == 2 * GATHER_ABOVE
    assert abs(counts["w1"] - counts["w2"]) <= 40


@virtual
async def test_edits_shortly_before_the_due_time_are_followed() -> None:
    async with Node() as node:
        for name in ("kept", "moved", "earlier", "deleted"):
            await node.create(f"a/{name}", **at())
        await asyncio.sleep(55)  # they have been read ahead
        await node.update("a/moved", **at(DUE_MS + 30_000))
        await node.update("a/earlier", **at(DUE_MS - 2_000))
        await node.propose(c.DeleteJob(node.request(), "a/deleted", 0, False))
        await node.create("a/new", **at(DUE_MS + 1_000))
        await asyncio.sleep(60)
    times = {fire.name: stamp_ms - DUE_MS for stamp_ms, fire, _ in node.engine.applied(c.Fire)}
    assert times == {"a/earlier": -2_000, "a/kept": 0, "a/new": 1_000, "a/moved": 30_000}


@pytest.mark.parametrize("seed", range(10))
def test_every_job_comes_out_once_when_due_and_no_wave_starves(seed) -> None:
    print(f"seed {seed}")
    rng, template = random.Random(seed), Machine().create("a/template")
    order, now_ms = FiringOrder(lambda _, priority: priority), T0_MS
    due: dict[str, int] = {}
    popped: Counter[str] = Counter()

    def take(most: int) -> None:
        order.advance(now_ms)
        for _ in range(most):
            if (name := order.pop()) is None:
                assert (order.next_ms() or now_ms + 1) > now_ms
                assert all(popped[each] or ms > now_ms - GROUP_MS for each, ms in due.items())
                return
            assert due[name] <= now_ms
            popped[name] += 1

    for _ in range(150):
        for _ in range(rng.choice((0, 3, 3 * WAVE_TURN))):
            name = f"team{rng.randrange(8)}/j{len(due)}"
            due[name] = now_ms + rng.randrange(-2_000, 2_000)
            due[name] -= due[name] % rng.choice((1, 1_000))
            spec = replace(template.template, priority=rng.randrange(10))
            order.add([replace(template, name=name, due_time_ms=due[name], template=spec)], now_ms)
        now_ms += rng.randrange(150)
        take(rng.randrange(3 * WAVE_TURN))
    now_ms += 3_000
    take(len(due) + 1)
    assert popped == dict.fromkeys(due, 1)
