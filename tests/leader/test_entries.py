"""How many log entries a lone run takes, and that saving one lets no run pass another."""

import asyncio
import json

import pytest

from tests.leader.test_ahead import execute, is_granted_ahead
from tests.support.leader import JOB, Node, until, virtual
from tocsin.v1 import worker_pb2
from tocsin_node.core import command as c
from tocsin_node.core.model import After, AttemptOutcome, Condition, Overlap, Param, ScopeKind
from tocsin_node.core.result import Rejected
from tocsin_node.leader.dispatch.dispatcher import AHEAD_MAX

TASK = {"overlap": Overlap.ALLOW}
KEY = {"concurrency_key": "db", "max_concurrent_per_key": 1}
BY_ACCOUNT = {
    "concurrency_key": "account-{{param.account}}",
    "max_concurrent_per_key": 1,
    "params": (Param("account"),),
}


def trigger(node, name=JOB, *, account=None, **fields):
    if account is not None:
        fields["params"] = json.dumps({"account": account}).encode()
        fields["version"] = node.state.jobs[name].version
    return c.TriggerJob(node.request(), name, None, **fields)


async def triggered(node, *triggers):
    return [run.name for run in await execute(node, *triggers)]


async def greeted(node, *, slots=10, **hello):
    worker = node.worker(slots=slots, **hello)
    worker.hello.features.append("params")
    await worker.greet()
    await asyncio.sleep(0.01)
    return worker


async def succeed(worker, *items):
    """Reports as a real worker does, which offers its free slots in the same frame."""
    completions = worker_pb2.Completions(
        seq=1,
        items=[worker_pb2.Completions.Item(lease=item.lease, result=b"") for item in items],
        credit=worker_pb2.Credit(slots=worker.hello.slots, seen_assign_seq=worker.seen),
    )
    worker.send(completions=completions)
    worker.credit(worker.hello.slots)  # It repeats this one from now on.

    def acks():
        return [frame for frame in worker.context.frames if frame.HasField("completion_acks")]

    await until(acks)
    worker.context.frames.remove(acks()[0])


async def drained(worker, count):
    """Runs one attempt at a time, and returns their leases."""
    leases = []
    for _ in range(count):
        (item,) = await worker.take()
        leases.append(item.lease)
        await succeed(worker, item)
    return leases


async def in_flight(node, work):
    """Starts a proposal, which is applied only once the engine is opened."""
    node.engine.open.clear()
    before = len(node.engine.arrived)
    task = asyncio.ensure_future(work)
    await until(lambda: len(node.engine.arrived) > before)
    return task


def refused_grants(node):
    return [grant for _, grant, result in node.engine.applied(c.Grant) if type(result) is Rejected]


# -- triggers


@pytest.mark.parametrize("settings", [{}, {"max_concurrent_runs": 5}, {"every_s": 3_600}])
@virtual
async def test_a_run_of_a_busy_task_takes_two_entries(settings):
    async with Node() as node:
        await node.create(**TASK, **settings)
        worker, items = await greeted(node), []
        before = len(node.engine.log)
        for _ in range(5):
            await execute(node, trigger(node))
            items += await worker.take()
        for item in items:
            await succeed(worker, item)
        assert len(node.engine.log) - before == 2 * 5


@virtual
async def test_triggers_from_a_stream_are_granted_together_or_while_others_are_in_flight():
    async with Node() as node:
        await node.create(**TASK)
        worker = await greeted(node, slots=8)
        before = len(node.engine.log)
        first = await in_flight(node, triggered(node, *(trigger(node) for _ in range(5))))
        second = await in_flight(node, triggered(node, *(trigger(node) for _ in range(3))))
        node.engine.open.set()
        assert await worker.take_runs(8) == await first + await second
        assert len(node.engine.log) - before == 2


@virtual
async def test_a_repeated_trigger_that_is_in_flight_gets_one_grant():
    async with Node() as node:
        await node.create(**TASK)
        worker, command = await greeted(node), trigger(node)
        first = await in_flight(node, triggered(node, command, command))
        second = await in_flight(node, triggered(node, command))
        node.engine.open.set()
        assert await first == 2 * await second == 2 * await worker.take_runs(1)
        assert len(node.engine.applied(c.Grant)) == 1


@pytest.mark.parametrize(
    "settings",
    [
        TASK | {"max_concurrent_runs": 1},
        TASK | KEY,
        TASK | {"rate": "1/s"},
        {"overlap": Overlap.PER_KEY},
        {"overlap": Overlap.IN_ORDER} | KEY,
        {},
    ],
)
@virtual
async def test_a_new_run_does_not_pass_one_that_waits_for_a_limit(settings):
    async with Node() as node:
        node.state.schema = c.SCHEMA
        await node.create(**settings)
        worker = await greeted(node)
        names = await triggered(node, trigger(node), trigger(node))
        (item,) = await worker.take()
        # The trigger arrives in the turn that ends the first run, before the dispatcher's pass.
        success = c.Complete(item.lease.run, item.lease.fencing_token, AttemptOutcome.SUCCEEDED)
        _, last = await asyncio.gather(node.propose(success), triggered(node, trigger(node)))
        assert [lease.run for lease in await drained(worker, 2)] == names[1:] + last
        assert not refused_grants(node)


@pytest.mark.parametrize("earlier", ["no slot", "keyed", "many", "urgent"])
@virtual
async def test_a_new_run_does_not_pass_one_whose_trigger_is_still_in_flight(earlier):
    async with Node() as node:
        await node.create(**TASK)
        await node.create("default/urgent", priority=9)
        worker = await greeted(node, slots=1)
        worker.credit(int(earlier in ("keyed", "many")))
        await asyncio.sleep(0.01)
        batch = {
            "no slot": [trigger(node)],
            "keyed": [trigger(node, key="k")],
            "many": [trigger(node) for _ in range(AHEAD_MAX + 1)],
            "urgent": [trigger(node, "default/urgent")],
        }[earlier]
        node.state.schema = c.SCHEMA
        first = await in_flight(node, triggered(node, *batch))
        worker.credit(1)
        await asyncio.sleep(0.01)
        second = await in_flight(node, triggered(node, trigger(node)))
        node.engine.open.set()
        assert await worker.take_runs(1) == (await first)[:1]
        await second


@virtual
async def test_runs_in_flight_for_other_workers_cost_no_entry():
    async with Node() as node:
        await node.create(**TASK)
        await node.create("other/bulk", queue="other", **TASK)
        await greeted(node)
        await greeted(node, worker_id="w2", queues=["other"])
        many = [trigger(node, "other/bulk") for _ in range(AHEAD_MAX + 1)]
        first = await in_flight(node, triggered(node, *many))
        second = await in_flight(node, triggered(node, trigger(node)))
        node.engine.open.set()
        _, (name,) = await asyncio.gather(first, second)
        assert is_granted_ahead(node.run(name))


@virtual
async def test_a_new_run_does_not_pass_a_timer_that_has_just_come_due():
    async with Node() as node:
        node.state.schema = c.SCHEMA
        await node.create(**TASK)
        worker = await greeted(node, slots=1)
        timer = await triggered(node, trigger(node, delay_ms=1_000))
        await asyncio.sleep(0.01)
        asyncio.get_running_loop().pass_time(1)
        await execute(node, trigger(node))
        assert await worker.take_runs(1) == timer


@pytest.mark.parametrize("slots", range(1, 7))
@virtual
async def test_a_group_of_triggers_gets_the_slots_that_the_dispatcher_would_give_it(slots):
    jobs = ["a/mail", "a/mail", "a/mail", "a/bill", "b/mail", "b/mail", "a/urgent"]

    async def started(*, is_ahead):
        async with Node() as node:
            for name in dict.fromkeys(jobs):
                await node.create(name, priority=9 if "urgent" in name else 5, **TASK)
            worker = await greeted(node, slots=slots)
            proposer = node.dispatcher if is_ahead else node.replica
            await proposer.execute_many([trigger(node, name) for name in jobs])
            names = await worker.take_runs(slots)
            assert all(is_granted_ahead(node.run(name)) == is_ahead for name in names)
            return names

    assert await started(is_ahead=True) == await started(is_ahead=False)


@virtual
async def test_the_namespace_whose_turn_it_is_gets_the_last_slot():
    async with Node() as node:
        for name in "a/job", "b/job":
            await node.create(name, **TASK)
        worker = await greeted(node, slots=1)
        for name in "b/job", "a/job":
            await node.trigger(name)
            await drained(worker, 1)
        _, second = await triggered(node, trigger(node, "a/job"), trigger(node, "b/job"))
        assert await worker.take_runs(1) == [second]


@virtual
async def test_a_trigger_of_a_paused_queue_proposes_no_grant():
    async with Node() as node:
        await node.create(**TASK)
        await greeted(node)
        await node.propose(c.PauseGate(node.request(), ScopeKind.QUEUE, "default", True, ""))
        await asyncio.sleep(0.01)
        await execute(node, trigger(node))
        assert not node.engine.applied(c.Grant)


# -- hops


@pytest.mark.parametrize("settings", [{}, KEY])
@virtual
async def test_each_hop_of_a_chain_takes_one_entry(settings):
    async with Node() as node:
        names = [f"default/step{number}" for number in range(5)]
        for upstream, name in zip([None, *names], names, strict=False):
            await node.create(name, after=(After(upstream),) if upstream else (), **settings)
        worker = await greeted(node, slots=1)
        before = len(node.engine.log)
        await execute(node, trigger(node, names[0]))
        leases = await drained(worker, 5)
        assert [lease.run.rpartition("/")[0] for lease in leases] == names
        assert len(node.engine.log) - before == 1 + 5


@virtual
async def test_only_the_followers_of_a_success_are_granted_and_the_urgent_first():
    async with Node() as node:
        await node.create()
        await node.create("default/cleanup", after=(After(JOB, Condition.FAILURE),), priority=9)
        await node.create("default/archive", after=(After(JOB),), priority=1)
        await node.create("default/publish", after=(After(JOB),), priority=8)
        worker = await greeted(node, slots=1)
        await node.trigger()
        jobs = [lease.run.rpartition("/")[0] for lease in await drained(worker, 3)]
        assert jobs == [JOB, "default/publish", "default/archive"]
        assert not refused_grants(node)


@virtual
async def test_a_follower_does_not_pass_a_run_that_is_ready():
    async with Node() as node:
        await node.create()
        await node.create("default/next", after=(After(JOB),))
        await node.create("default/other")
        worker = await greeted(node, slots=1)
        await node.trigger()
        (item,) = await worker.take()
        other = await node.trigger("default/other")
        await succeed(worker, item)
        assert await worker.take_runs(1) == [other]


# -- keys


@pytest.mark.parametrize("overlap", [Overlap.ALLOW, Overlap.IN_ORDER])
@pytest.mark.parametrize("key", [KEY, BY_ACCOUNT])
@virtual
async def test_each_run_of_a_key_takes_one_entry_in_order_and_with_a_higher_token(overlap, key):
    async with Node() as node:
        node.state.schema = c.SCHEMA
        await node.create(overlap=overlap, **key)
        worker = await greeted(node)
        account = "7" if key is BY_ACCOUNT else None
        before = len(node.engine.log)
        names = await triggered(node, *(trigger(node, account=account) for _ in range(6)))
        leases = await drained(worker, 6)
        assert [lease.run for lease in leases] == names
        tokens = [lease.fencing_token for lease in leases]
        assert tokens == sorted(set(tokens))
        assert len(node.engine.log) - before == 1 + 6


@virtual
async def test_each_run_that_ends_hands_its_place_in_a_key_to_one_other():
    async with Node() as node:
        await node.create(concurrency_key="db", max_concurrent_per_key=3, **TASK)
        worker = await greeted(node)
        names = await triggered(node, *(trigger(node) for _ in range(9)))
        items = await worker.take()
        before = len(node.engine.log)
        await succeed(worker, *items[:2])
        assert await worker.take_runs(2) == names[3:5]
        await asyncio.sleep(1)
        assert worker.silent()
        assert len(node.engine.log) - before == 1


@virtual
async def test_the_most_urgent_run_of_a_key_goes_next():
    async with Node() as node:
        for name, priority in (JOB, 5), ("default/urgent", 9):
            await node.create(name, priority=priority, **TASK, **KEY)
        worker = await greeted(node)
        names = [await node.trigger(name) for name in (JOB, JOB, "default/urgent")]
        assert [lease.run for lease in await drained(worker, 3)] == [names[0], names[2], names[1]]


@virtual
async def test_keys_take_turns_for_one_slot():
    async with Node() as node:
        node.state.schema = c.SCHEMA
        await node.create(overlap=Overlap.IN_ORDER, **BY_ACCOUNT)
        accounts = {}
        for account in "aaabbb":
            (name,) = await triggered(node, trigger(node, account=account))
            accounts[name] = account
        worker, order = await greeted(node, slots=1), ""
        for _ in range(6):
            (item,) = await worker.take()
            order += accounts[item.lease.run]
            await succeed(worker, item)
        assert order == "ababab"


@pytest.mark.parametrize("overlap", [Overlap.ALLOW, Overlap.IN_ORDER])
@pytest.mark.parametrize("surprise", ["expiry", "cancellation", "lost", "applied"])
@virtual
async def test_a_wrong_guess_about_the_next_run_costs_only_time(overlap, surprise):
    async with Node() as node:
        node.state.schema = c.SCHEMA
        await node.create(overlap=overlap, **KEY)
        worker = await greeted(node)
        names = await triggered(node, *(trigger(node) for _ in range(3)))
        (item,) = await worker.take()
        expected, earlier = names[1:], []
        if surprise == "expiry":
            earlier = [c.Expire(names[0], item.lease.fencing_token)]
            expected = names if overlap is Overlap.IN_ORDER else [*names[1:], names[0]]
        elif surprise == "cancellation":
            earlier = [c.CancelRuns(node.request(), (names[1],), "not wanted")]
            expected = names[2:]
        elif surprise == "applied" and overlap is Overlap.ALLOW:
            expected = [names[2], names[1]]  # An unsent grant is released, and backs off.
        other = await in_flight(node, node.replica.execute_many(earlier))
        node.engine.faults.append(surprise)
        report = await in_flight(node, succeed(worker, item))
        assert [type(each) for each in node.engine.arrived[-1]] == [c.Complete, c.Grant]
        node.engine.open.set()
        await asyncio.gather(other, report)
        leases = await drained(worker, len(expected))
        assert [lease.run for lease in leases] == expected
        tokens = [item.lease.fencing_token] + [lease.fencing_token for lease in leases]
        assert tokens == sorted(set(tokens))
