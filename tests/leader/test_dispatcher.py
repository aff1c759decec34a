"""Who gets what, when, and why a run waits."""

import asyncio
import random
from typing import Any

import pytest

from tests.support.leader import JOB, Node, freeze, together, until, virtual
from tests.support.log import single_commands
from tests.support.seeds import chosen_seed
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.batch import pack
from tocsin_node.core.jitter import jitter_ms
from tocsin_node.core.model import Overlap, RunState, Schedule, ScheduleKind, ScopeKind
from tocsin_node.core.result import Applied, Rejected
from tocsin_node.leader.dispatch import picking
from tocsin_node.leader.dispatch.ready import ReadyOrder
from tocsin_node.leader.dispatch.sessions import FRAME_BYTES_MAX
from tocsin_node.runtime import slicing


def granted(node: Node) -> list[str]:
    return [
        grant.run
        for _, grant, result in node.engine.applied(c.Grant)
        if isinstance(result, Applied)
    ]


@virtual
async def test_higher_priority_first_then_what_was_due_first() -> None:
    async with Node() as node:
        for name, priority in (("low", 1), ("mid", 5), ("high", 9), ("mid2", 5)):
            await node.create(f"default/{name}", priority=priority)
            await node.trigger(f"default/{name}")
            await asyncio.sleep(0.01)
        worker = node.worker(slots=1)
        await worker.greet(credit=1)
        order = []
        for _ in range(4):
            (item,) = await worker.take()
            order.append(item.lease.run.split("/")[1])
            await worker.succeed(item.lease)
            worker.credit(1)
        assert order == ["high", "mid", "mid2", "low"]


@virtual
async def test_behind_a_run_that_is_held_back_priorities_are_weighed_anew() -> None:
    """The next one of its priority may have been due so much later that a lower one is aged."""
    async with Node() as node:
        for name, priority in (("first", 9), ("low", 5), ("late", 9)):
            await node.create(f"default/{name}", priority=priority)
        for minutes, name in ((0, "first"), (0, "first"), (5.5, "low"), (4.5, "late")):
            await asyncio.sleep(60 * minutes)
            await node.trigger(f"default/{name}")
        for name in ("late2", "late3", "late4"):
            await node.create(f"default/{name}", priority=9)
            await node.trigger(f"default/{name}")
        worker = node.worker(slots=5)
        await worker.greet(credit=5)
        taken = await worker.take_runs(5)
        assert [run.split("/")[1] for run in taken] == ["first", "late", "late2", "late3", "low"]


@virtual
async def test_credit_is_absolute_and_nothing_goes_beyond_it() -> None:
    async with Node() as node:
        await node.create(overlap=Overlap.ALLOW)
        for _ in range(10):
            await node.trigger()
        worker = node.worker(slots=10)
        await worker.greet(credit=3)
        first = await worker.take_runs(3)
        await asyncio.sleep(0.5)
        assert worker.silent()
        # The same words again, as after a resend, free nothing: they speak of what came before.
        worker.seen = 0
        worker.credit(3)
        await asyncio.sleep(0.5)
        assert worker.silent()
        # Two more slots than what it has by now taken into account.
        worker.seen = 10
        worker.credit(2)
        second = await worker.take_runs(2)
        await asyncio.sleep(0.5)
        assert worker.silent()
        assert len({*first, *second}) == 5


@virtual
async def test_nothing_is_assigned_before_the_first_credit_and_after_a_drain() -> None:
    async with Node() as node:
        await node.create()
        run = await node.trigger()
        worker = node.worker()
        worker.send(hello=worker.hello)
        await worker.next("welcome")
        await asyncio.sleep(1)
        assert worker.silent()
        worker.send(drain=worker_pb2.Drain(reason="shutting down"))
        worker.credit(5)
        await asyncio.sleep(1)
        assert granted(node) == []
        assert "draining" in node.dispatcher.explain(node.run(run))


@virtual
async def test_runs_of_a_job_that_forbids_overlap_go_one_after_the_other() -> None:
    async with Node() as node:
        await node.create(overlap=Overlap.QUEUE_ALL)
        for _ in range(5):
            await node.trigger()
        workers = [node.worker(worker_id=f"w{n}", slots=1_000) for n in range(3)]
        await together(*(worker.greet() for worker in workers))
        for done in range(5):
            await until(lambda: any(not worker.silent() for worker in workers))
            (busy,) = [worker for worker in workers if not worker.silent()]
            (item,) = await busy.take()
            assert len(node.state.leases) == 1
            assert len(granted(node)) == done + 1
            await busy.succeed(item.lease)
        refused = [r for _, _, r in node.engine.applied(c.Grant) if isinstance(r, Rejected)]
        assert refused == []


@virtual
async def test_a_run_that_is_still_ready_does_not_go_beside_another_of_its_job() -> None:
    async with Node() as node:
        await node.create(overlap=Overlap.QUEUE_ALL)
        for _ in range(2):
            await node.trigger()
        small, large = node.worker(slots=1), node.worker(worker_id="w2", slots=1_000)
        await small.greet()
        (first,) = await small.take()
        await large.greet()
        await asyncio.sleep(0.5)
        assert large.silent()
        await small.succeed(first.lease)
        await large.take()
        refused = [r for _, _, r in node.engine.applied(c.Grant) if isinstance(r, Rejected)]
        assert refused == []


@virtual
async def test_a_run_of_a_herd_does_not_go_beside_a_more_urgent_one_of_its_job() -> None:
    async with Node() as node:
        await node.create(every_s=30, overlap=Overlap.QUEUE_ALL)
        await until(lambda: len(node.state.waiting) == 1)
        (fired,) = node.state.waiting
        await node.update(priority=9, schedules=())
        urgent = await node.trigger()
        small, large = node.worker(slots=1), node.worker(worker_id="w2", slots=1_000)
        await small.greet(credit=1)
        (first,) = await small.take()
        assert first.lease.run == urgent
        await large.greet()
        await asyncio.sleep(0.5)
        assert large.silent()
        await small.succeed(first.lease)
        assert await large.take_runs(1) == [fired]
        refused = [r for _, _, r in node.engine.applied(c.Grant) if isinstance(r, Rejected)]
        assert refused == []


@virtual
async def test_a_run_of_a_herd_that_was_cancelled_is_not_given_out() -> None:
    async with Node() as node:
        each_minute = Schedule(ScheduleKind.CRON, cron="* * * * *", time_zone="Europe/Paris")
        for name in ("default/a", "default/b"):
            await node.create(name, schedules=(each_minute,))
        await until(lambda: len(node.state.waiting) == 2, within_s=90)
        wanted, unwanted = sorted(node.state.waiting)  # the first in line is looked at in any case
        await node.cancel(unwanted)
        worker = node.worker(slots=1_000)
        await worker.greet()
        assert await worker.take_runs(1) == [wanted]
        assert [grant.run for _, grant, _ in node.engine.applied(c.Grant)] == [wanted]


@pytest.mark.slow
@virtual
async def test_behind_many_cancelled_runs_a_herd_goes_on() -> None:
    """They are dropped in steps."""
    each_minute = Schedule(ScheduleKind.CRON, cron="* * * * *", time_zone="Europe/Paris")
    names = [f"default/{number:02}" for number in range(30)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(picking, "SKIPS_MAX", 3)
        async with Node() as node:
            for name in names:
                await node.create(name, schedules=(each_minute,))
            await node.create("default/first")
            first = await node.trigger("default/first")
            await until(lambda: len(node.state.waiting) == 31, within_s=90)
            for name in sorted(set(node.state.waiting) - {first}):
                await node.cancel(name)
            await until(lambda: len(node.state.waiting) == 31, within_s=90)
            runs = sorted(node.state.waiting)
            worker = node.worker(slots=1_000)
            await worker.greet()
            assert sorted(await worker.take_runs(31)) == runs


@virtual
async def test_behind_many_cancelled_runs_nobody_else_waits() -> None:
    """Not even a worker that has more to do than the one for which they are passed over."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(picking, "SKIPS_MAX", 1)
        patch.setattr(slicing, "SLICE_MS", 0)  # this loop's time stands still while it works
        async with Node() as node:
            for name in ("default/many", "default/other"):
                handler = name.removeprefix("default/")
                await node.create(name, handler=handler, overlap=Overlap.ALLOW)
            workers = [node.worker(worker_id=one, handlers=[one]) for one in ("many", "other")]
            await together(*(worker.greet(credit=0) for worker in workers))
            workers[1].credit(1)
            under_way = await node.trigger("default/other")
            assert await workers[1].take_runs(1) == [under_way]
            cancelled = [await node.trigger("default/many") for _ in range(100)]
            behind = await node.trigger("default/many")
            other = await node.trigger("default/other")
            for name in cancelled:
                await node.cancel(name)
            for worker in workers:
                worker.credit(1)
            await until(lambda: len(granted(node)) == 3, within_s=0.5)  # before any new credit
            assert granted(node) == [under_way, other, behind]


@virtual
async def test_a_run_that_is_made_once_more_waits_for_its_queue_of_now() -> None:
    """What is left of its first making is in the line of another queue, behind one that waits."""
    async with Node() as node:
        at = Schedule(ScheduleKind.AT, at_time_ms=node.replica.clock.now_ms() + 1_000)
        await node.create("default/front", queue="old")
        front = await node.trigger("default/front")
        await node.create(queue="old", schedules=(at,))
        await until(lambda: len(node.state.waiting) == 2)
        await node.propose(c.DeleteJob(node.request(), JOB, 0, cancel_active=True))
        await until(lambda: JOB not in node.state.jobs)
        await node.create(queue="new", schedules=(at,))
        (again,) = set(node.state.waiting) - {front}
        old, new = (node.worker(worker_id=queue, queues=[queue]) for queue in ("old", "new"))
        await old.greet()
        assert await old.take_runs(1) == [front]
        await asyncio.sleep(0.5)
        assert old.silent()
        await new.greet()
        assert await new.take_runs(1) == [again]


@virtual
async def test_a_run_goes_as_it_was_defined_when_it_was_made() -> None:
    async with Node() as node:
        await node.create(every_s=10, overlap=Overlap.QUEUE_ALL, payload=b"old")
        await until(lambda: len(node.state.waiting) == 1)
        await node.update(payload=b"new")
        await until(lambda: len(node.state.waiting) == 3)
        worker = node.worker()
        await worker.greet()
        for payload in (b"old", b"new", b"new"):
            (item,) = await worker.take()
            assert item.payload == payload
            await worker.succeed(item.lease)


@virtual
async def test_runs_that_may_overlap_go_at_once_in_one_entry() -> None:
    async with Node() as node:
        await node.create(overlap=Overlap.ALLOW)
        runs = [await node.trigger() for _ in range(50)]
        worker = node.worker(slots=100)
        await worker.greet()
        assert sorted(await worker.take_runs(50)) == sorted(runs)
        entries = [commands for _, commands, _ in node.engine.log if type(commands[0]) is c.Grant]
        assert len(entries) == 1


@virtual
async def test_a_worker_gets_only_what_it_offers() -> None:
    async with Node() as node:
        for queue, handler in (("a", "x"), ("a", "y"), ("b", "x"), ("b", "y")):
            await node.create(f"default/{queue}{handler}", queue=queue, handler=handler)
            await node.trigger(f"default/{queue}{handler}")
        ax = node.worker(worker_id="ax", queues=["a"], handlers=["x"])
        bxy = node.worker(worker_id="bxy", queues=["b"], handlers=["x", "y"])
        await together(ax.greet(), bxy.greet())
        assert [name.split("/")[1] for name in await ax.take_runs(1)] == ["ax"]
        assert sorted(name.split("/")[1] for name in await bxy.take_runs(2)) == ["bx", "by"]
        await asyncio.sleep(0.5)
        assert ax.silent()
        assert bxy.silent()


@virtual
async def test_load_is_spread_over_the_workers() -> None:
    async with Node() as node:
        await node.create(overlap=Overlap.ALLOW)
        workers = [node.worker(worker_id=f"w{n}", slots=slots) for n, slots in enumerate((30, 10))]
        await together(*(worker.greet() for worker in workers))
        for _ in range(20):
            await node.trigger()
        await until(lambda: len(node.state.leases) == 20)
        await asyncio.sleep(0.1)
        busy = {worker.worker_id: worker.busy for worker in node.dispatcher.workers()}
        assert busy["w0"] + busy["w1"] == 20
        assert 4 <= busy["w1"] <= 6  # a quarter of the slots, a quarter of the runs


@virtual
async def test_a_failed_run_waits_for_its_backoff_and_then_goes_again() -> None:
    async with Node() as node:
        await node.create()
        run = await node.trigger()
        worker = node.worker()
        await worker.greet()
        (item,) = await worker.take()
        error = worker_pb2.Completions.Item(
            lease=item.lease,
            error={"kind": "Boom", "message": "no"},  # type: ignore[arg-type]
            retryable=True,
        )
        await worker.report(error)
        assert node.run(run).state is RunState.RETRY_WAIT
        said = node.dispatcher.explain(node.run(run))
        assert said.startswith("waits until 20"), said
        assert said.endswith("for attempt 2 of 3")
        worker.credit(10)
        ready_ms = node.run(run).ready_time_ms
        (again,) = await worker.take()
        assert again.lease.attempt == 2
        assert again.lease.fencing_token > item.lease.fencing_token
        assert ready_ms <= node.replica.clock.now_ms() <= ready_ms + 10


@virtual
async def test_it_says_why_a_run_waits() -> None:
    async with Node() as node:
        await node.create()
        first = await node.trigger()
        second = await node.trigger()
        await asyncio.sleep(0.1)

        def said(run: str) -> str:
            return node.dispatcher.explain(node.run(run))

        assert said(first) == "no worker offers handler 'h' on queue 'default'"
        other = node.worker(worker_id="other", handlers=["z"])
        await other.greet()
        assert said(first) == "no worker offers handler 'h' on queue 'default'"
        worker = node.worker(slots=2)
        await worker.greet(credit=0)
        no_slots = "worker w1 offers no slots, with 0 of 2 busy; its event loop may be blocked"
        assert said(first) == no_slots
        worker.credit(1)
        (item,) = await worker.take()
        assert said(first) == ""
        assert said(second) == (
            f"waits for run {first} of the same job to end; "
            "to let triggered runs overlap, set overlap: allow"
        )
        await worker.succeed(item.lease)
        assert said(first) == ""
        await asyncio.sleep(0.1)
        assert said(second) == no_slots


@virtual
async def test_a_run_that_is_due_later_waits_until_then() -> None:
    async with Node() as node:
        name = next(n for n in map("default/j{}".format, range(99)) if jitter_ms(n, 30_000) > 9_000)
        await node.create(name, every_s=60, jitter_ms=30_000)
        await asyncio.sleep(61)
        await node.update(name, payload=b"settles what is not due yet")
        (run,) = node.state.runs
        due_ms = node.run(run).due_time_ms
        assert due_ms > node.replica.clock.now_ms()
        assert node.dispatcher.explain(node.run(run)).startswith("due at 20")
        worker = node.worker()
        await worker.greet()
        (item,) = await worker.take()
        assert item.lease.run == run
        assert node.replica.clock.now_ms() >= due_ms


@virtual
async def test_a_session_that_ends_during_the_grant_gives_the_run_back_at_once() -> None:
    async with Node() as node:
        await node.create()
        run = await node.trigger()
        worker = node.worker()
        node.engine.open.clear()
        await worker.greet()
        await until(lambda: any(type(batch[0]) is c.Grant for batch in node.engine.arrived))
        await worker.close()
        node.engine.open.set()
        await until(lambda: node.run(run).release_count == 1, within_s=1)
        assert node.run(run).state is RunState.PENDING
        assert node.run(run).attempt_count == 0
        next_worker = node.worker(worker_id="w2")
        await next_worker.greet()
        assert await next_worker.take_runs(1) == [run]


@pytest.mark.parametrize("fault", ["lost", "applied", "refused"])
def test_a_grant_with_an_open_outcome_is_neither_lost_nor_doubled(fault: str) -> None:
    @virtual
    async def play() -> None:
        async with Node() as node:
            await node.create()
            run = await node.trigger()
            worker = node.worker()
            node.engine.faults.append(fault)
            await worker.greet()
            (item,) = await worker.take()
            assert item.lease.run == run
            assert item.lease.attempt == 1
            assert node.run(run).last_token == item.lease.fencing_token
            assert not (await worker.heartbeat(item.lease)).lost

    play()


@virtual
async def test_a_ready_run_whose_older_grant_counts_after_all_is_given_out_when_it_ends() -> None:
    async with Node() as node:
        await node.create()
        run = await node.trigger()
        await asyncio.sleep(0.1)  # it is ready, and nobody is there
        await node.propose(c.Grant(run, "w0", "another-process"))
        worker = node.worker()
        await worker.greet()
        await asyncio.sleep(1)
        assert worker.silent()
        assert await worker.take_runs(1) == [run]


@virtual
async def test_a_new_leader_finds_the_waiting_runs_in_the_state() -> None:
    node = Node()
    node.start()
    await node.create(overlap=Overlap.ALLOW)
    runs = [await node.trigger() for _ in range(30)]
    await node.depose()
    node.elect()
    worker = node.worker(slots=50)
    await worker.greet()
    assert sorted(await worker.take_runs(30)) == sorted(runs)
    await node.stop()


@virtual
async def test_large_payloads_come_in_several_frames() -> None:
    async with Node() as node:
        await node.create(overlap=Overlap.ALLOW)
        for _ in range(40):
            await node.trigger(payload=bytes(200 * 1024))
        worker = node.worker(slots=100)
        await worker.greet()
        total = 0
        while total < 40:
            items = await worker.take()
            assert sum(len(item.payload) for item in items) <= FRAME_BYTES_MAX
            total += len(items)
        assert total == 40


@virtual
async def test_a_worker_that_is_slow_to_read_is_not_sent_more_than_it_can_buffer() -> None:
    async with Node() as node:
        await node.create(overlap=Overlap.ALLOW)
        for _ in range(100):
            await node.trigger(payload=bytes(200 * 1024))
        worker = node.worker(slots=100)
        await worker.greet(credit=0)
        worker.context.reads.clear()
        worker.credit(100)
        await asyncio.sleep(1)
        assert 20 <= len(granted(node)) <= 25
        worker.context.reads.set()
        assert len(set(await worker.take_runs(60))) >= 60


@virtual
async def test_a_cancelled_run_is_not_granted_and_its_holder_is_told() -> None:
    async with Node() as node:
        await node.create(overlap=Overlap.QUEUE_ALL)
        held = await node.trigger()
        waiting = await node.trigger()
        worker = node.worker()
        await worker.greet()
        (item,) = await worker.take()
        assert item.lease.run == held
        await node.cancel(waiting)
        assert node.run(waiting).state is RunState.CANCELLED
        await node.cancel(held)
        cancel = await worker.next("cancel")
        assert (cancel.lease, cancel.reason) == (item.lease, "not wanted")
        ended = worker_pb2.Completions.Item(lease=item.lease, cancelled=True)
        await worker.report(ended)
        assert node.run(held).state is RunState.CANCELLED
        assert granted(node) == [held]


@virtual
async def test_a_run_cancelled_while_its_grant_is_on_its_way_never_reaches_a_worker() -> None:
    async with Node() as node:
        await node.create()
        run = await node.trigger()
        worker = node.worker()
        node.engine.open.clear()
        await worker.greet()
        await until(lambda: any(type(batch[0]) is c.Grant for batch in node.engine.arrived))
        cancel = asyncio.ensure_future(node.cancel(run))
        await asyncio.sleep(0)
        node.engine.open.set()
        await cancel
        await until(lambda: node.run(run).state is RunState.CANCELLED, within_s=1)
        frames = [frame.WhichOneof("msg") for frame in worker.context.frames]
        assert "assignments" not in frames


@virtual
async def test_a_run_cancelled_in_the_entry_of_its_grant_never_reaches_a_worker() -> None:
    async with Node() as node:
        await node.create()
        propose, met = node.engine.propose_many, []

        async def with_cancel(commands: Any, **options: Any) -> Any:
            asked = [each for payload in commands for each in single_commands(payload)]
            if runs := [each.run for each in asked if isinstance(each, c.Grant)]:
                met.extend(runs)
                cancel = pack([c.CancelRuns(node.request(), tuple(runs), "not wanted")])
                return (await propose([*commands, *cancel], **options))[: len(commands)]
            return await propose(commands, **options)

        node.engine.propose_many = with_cancel  # type: ignore[method-assign]
        worker = node.worker()
        await worker.greet()
        run = await node.trigger()
        await until(lambda: node.run(run).state is RunState.CANCELLED, within_s=5)
        assert met == [run]
        frames = [frame.WhichOneof("msg") for frame in worker.context.frames]
        assert "assignments" not in frames


@virtual
async def test_a_worker_that_comes_back_is_told_again_what_to_cancel() -> None:
    async with Node() as node:
        await node.create()
        run = await node.trigger()
        worker = node.worker()
        await worker.greet()
        (item,) = await worker.take()
        await worker.close()
        await node.cancel(run)
        back = node.worker(held=[item.lease])
        back.send(hello=back.hello)
        welcome = await back.next("welcome")
        assert [kept.lease for kept in welcome.kept] == [item.lease]
        assert (await back.next("cancel")).lease == item.lease


@pytest.mark.slow
@virtual
async def test_random_work_is_all_done_and_exclusive_jobs_never_overlap() -> None:
    chance = random.Random(chosen_seed())
    async with Node() as node:
        jobs = [f"default/j{n}" for n in range(6)]
        for number, name in enumerate(jobs):
            overlap = chance.choice([Overlap.ALLOW, Overlap.QUEUE_ALL, Overlap.QUEUE_ONE])
            await node.create(
                name,
                every_s=2 + number,
                overlap=overlap,
                handler=chance.choice("xyz"),
                priority=chance.randrange(10),
                lease_duration_ms=5_000,
            )

        def watch(_: object) -> None:
            for name in jobs:
                if node.state.jobs[name].spec.overlap is not Overlap.ALLOW:
                    assert len(node.state.active.get(name, ())) <= 1

        node.replica.subscribe(watch)
        stop = asyncio.Event()
        workers = [asyncio.ensure_future(_work(node, n, chance, stop)) for n in range(3)]
        await asyncio.sleep(120)
        for name in jobs:
            await node.update(name, schedules=())
        await until(lambda: not node.state.waiting and not node.state.leases, within_s=300)
        stop.set()
        await asyncio.gather(*workers)
        last = [node.run(name).state for name in node.state.runs]
        assert set(last) <= {RunState.SUCCEEDED, RunState.FAILED}
        tokens: dict[str, int] = {}
        for _, grant, result in node.engine.applied(c.Grant):
            if isinstance(result, Applied):
                job = grant.run.rpartition("/")[0]
                token = result.value.last_token  # type: ignore[attr-defined]
                if node.state.jobs[job].spec.overlap is not Overlap.ALLOW:
                    assert token > tokens.get(job, 0)
                tokens[job] = token
        assert len(granted(node)) > 100


async def _work(node: Node, number: int, chance: random.Random, stop: asyncio.Event) -> None:
    """A worker that succeeds, fails, gives back, loses its stream, or dies holding a lease."""
    life = 0
    while not stop.is_set():
        life += 1
        worker = node.worker(
            worker_id=f"w{number}",
            instance_id=f"w{number}-{life}",
            handlers=["x", "y", "z"],
            slots=3,
        )
        await worker.greet()
        for _ in range(chance.randrange(5, 60)):
            if stop.is_set():
                break
            await asyncio.sleep(0.2)
            frames = list(worker.context.frames)
            worker.context.frames.clear()
            for frame in frames:
                if frame.WhichOneof("msg") != "assignments":
                    continue
                worker.seen = frame.assignments.seq
                for item in frame.assignments.items:
                    if chance.random() < 0.1:
                        continue  # forgotten: released, or expired
                    worker.send(
                        completions=worker_pb2.Completions(
                            seq=1, items=[_outcome(item.lease, chance)]
                        )
                    )
            worker.credit(3)
        await worker.close()


def _outcome(lease: worker_pb2.Lease, chance: random.Random) -> worker_pb2.Completions.Item:
    item = worker_pb2.Completions.Item(lease=lease)
    kind = chance.choice(["result", "result", "error", "released"])
    if kind == "result":
        item.result = b"{}"
    elif kind == "error":
        item.error.kind = "Boom"
        item.retryable = True
    else:
        item.released = True
    return item


@virtual
async def test_workers_are_listed_with_what_they_hold() -> None:
    async with Node() as node:
        await node.create()
        await node.trigger()
        worker = node.worker(worker_id="w7", slots=4)
        await worker.greet()
        (item,) = await worker.take()
        await worker.heartbeat(item.lease, progress=0.25)
        (info,) = node.dispatcher.workers()
        assert (info.worker_id, info.slots, info.busy, info.draining) == ("w7", 4, 1, False)
        assert info.last_heartbeat_time_ms > 0
        assert node.dispatcher.progress == {item.lease.run: 0.25}
        await worker.succeed(item.lease)
        await asyncio.sleep(0.1)
        assert node.dispatcher.progress == {}
        assert node.dispatcher.workers()[0].busy == 0
        await worker.close()
        assert node.dispatcher.workers() == []
        assert JOB in node.state.jobs


@pytest.mark.slow
@virtual
@pytest.mark.parametrize("differs", ["nothing", "gate", "deadline"])
async def test_namespaces_share_a_worker_while_very_many_runs_wait(
    monkeypatch: pytest.MonkeyPatch, differs: str
) -> None:
    monkeypatch.setattr(picking, "BACKLOG_MIN", 100)
    async with Node() as node:
        deadline_ms = 3_600_000 if differs == "deadline" else None
        for number in range(100):
            await node.create(f"a/j{number}", every_s=60)
            await node.create(f"b/j{number}", every_s=60, start_deadline_ms=deadline_ms)
        if differs == "gate":
            kind, most = ScopeKind.NAMESPACE, 1_000
            await node.propose(c.SetGate(node.request(), kind, "b", 0, most, rate_runs=0, burst=1))
        await until(lambda: len(node.state.waiting) == 200, within_s=130)
        worker = node.worker(slots=100)
        await worker.greet()
        await until(lambda: len(node.state.leases) == 100)
        of_a = sum(run.startswith("a/") for run in node.state.leases)
        assert 30 <= of_a <= 70
        await worker.close()


@virtual
async def test_slow_picks_yield_to_the_event_loop_within_a_slice(monkeypatch):
    async with Node() as node:
        for team in range(40):
            await node.create(f"t{team}/job")
            await node.trigger(f"t{team}/job")
        loop = asyncio.get_running_loop()
        next_queue = ReadyOrder.next_queue
        waits_ms = []

        def slow(*args, **options):
            began = loop.time()
            loop.call_soon(lambda: waits_ms.append(round((loop.time() - began) * 1000)))
            freeze(0.002)
            return next_queue(*args, **options)

        monkeypatch.setattr(ReadyOrder, "next_queue", slow)
        worker = node.worker(slots=5000)
        await worker.greet()
        assert len(set(await worker.take_runs(40))) == 40
        assert max(waits_ms) == slicing.SLICE_MS


@virtual
async def test_a_grant_that_races_with_a_retry_sends_the_current_definition():
    async with Node() as node:
        await node.create(payload=b"old")
        runs = (await node.trigger(),)
        await node.update(payload=b"new")
        propose = node.engine.propose_many

        async def after_a_retry(commands, **options):
            node.engine.propose_many = propose
            await node.cancel(*runs)
            await node.propose(c.RetryRuns(node.request(), runs, current_definition=True))
            return await propose(commands, **options)

        node.state.schema = 5
        node.engine.propose_many = after_a_retry
        worker = node.worker()
        await worker.greet()
        (item,) = await worker.take()
        assert item.payload == b"new"
