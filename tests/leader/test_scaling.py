"""The dispatcher's work per run, counted in executed lines, hardly grows with the workload."""

import asyncio
import functools
import itertools
import random
import sys
from types import SimpleNamespace

import pytest

from tests.support.leader import Node, freeze, until, virtual
from tocsin_node.core import command as c
from tocsin_node.core.batch import Successes
from tocsin_node.core.model import Overlap, ScopeKind
from tocsin_node.leader.dispatch.sessions import Session
from tocsin_node.runtime import slicing
from tocsin_node.service._pages import Slices, SortedNames
from tocsin_node.service.queues import QueueService

RUNS = 400
SMALL = {"queues": 5, "handlers": 5, "namespaces": 5, "priorities": 1, "workers": 5}


def attach_worker(node, name, queues, handlers, slots):
    """Attaches a worker that reports each run as soon as it is assigned."""
    tasks = []

    async def report(seq, runs):
        names, tokens = zip(*((run.name, run.last_token) for run, _, _ in runs), strict=True)
        await node.replica.execute_many([Successes(list(names), list(tokens), [])])
        node.dispatcher.sessions.credit(session, slots=slots, seen_assign_seq=seq)

    stream = SimpleNamespace(
        assign=lambda *frame, prefetched: tasks.append(asyncio.ensure_future(report(*frame))),
        backlog_bytes=lambda: 0,
        redirect=lambda: None,
    )
    session = Session(name, name, queues, handlers, slots, "", {}, stream)
    node.dispatcher.sessions.attach(session)
    node.dispatcher.sessions.credit(session, slots=slots, seen_assign_seq=0)
    return session


@functools.cache
def lines_per_run(setting, larger=None):
    shape = {name: size * (10 if name == larger else 1) for name, size in SMALL.items()}
    queues, handlers, teams = ([f"{n[0]}{i}" for i in range(shape[n])] for n in list(SMALL)[:3])
    rng, lines = random.Random(1), itertools.count()

    def count(frame, event, argument):
        next(lines)
        return count

    @virtual
    async def play():
        async with Node() as node:
            gates = {ScopeKind.QUEUE: queues, ScopeKind.NAMESPACE: teams}
            for kind, names in gates.items() if setting == "limits" else ():
                for name in names:
                    await node.propose(c.SetGate(node.request(), kind, name, 0, 4, 0, 1))
            for number in range(count_of_workers := shape["workers"]):
                few = queues[number % len(queues) :: count_of_workers]
                served = few if setting == "few queues" and number else queues
                attach_worker(node, f"w{number}", served, handlers, 200 // count_of_workers)
            for number in range(RUNS):
                await node.create(
                    f"{rng.choice(teams)}/j{number}",
                    queue=rng.choice(queues),
                    handler=rng.choice(handlers),
                    priority=rng.randrange(shape["priorities"]),
                    **(
                        {"concurrency_key": "k", "max_concurrent_per_key": 2}
                        if setting == "keys"
                        else {}
                    ),
                )
            before = sys.gettrace()
            sys.settrace(lambda f, *_: count if "leader/dispatch" in f.f_code.co_filename else None)
            try:
                triggers = [c.TriggerJob(node.request(), name, None) for name in node.state.jobs]
                await node.replica.execute_many(triggers)
                await until(lambda: not node.state.waiting and not node.state.leases)
            finally:
                sys.settrace(before)
            assert len(node.engine.applied(c.Grant)) == RUNS, "none is rejected"

    play()
    return next(lines) / RUNS


@pytest.mark.parametrize("larger", SMALL)
@pytest.mark.parametrize("setting", ["all queues", "few queues", "limits", "keys"])
def test_ten_times_as_many_cost_less_than_twice_as_much(setting, larger):
    small, large = lines_per_run(setting), lines_per_run(setting, larger)
    print(f"{setting}, {larger}: {small:.0f} and {large:.0f} lines per run")
    assert 0 < large < 2 * small


@pytest.mark.parametrize("limit", ["key", "namespace"])
@virtual
async def test_a_freed_limit_is_not_kept_for_a_run_without_a_free_worker(limit):
    async with Node() as node:
        key = {"concurrency_key": "k", "max_concurrent_per_key": 1} if limit == "key" else {}
        if not key:
            await node.propose(c.SetGate(node.request(), ScopeKind.NAMESPACE, "a", 0, 1, 0, 1))
        workers = [node.worker(worker_id=queue, queues=[queue]) for queue in "pqrs"]
        for queue, worker in zip("pqrs", workers, strict=True):
            await worker.greet()
            await node.create(f"a/{queue}", queue=queue, overlap=Overlap.ALLOW, **key)
        await node.trigger("a/s")
        (held,) = await workers[-1].take()
        waiting = [await node.trigger(f"a/{queue}") for queue in "pqrs"]
        await asyncio.sleep(0.1)
        for worker in workers[:-1]:
            worker.credit(0)
        await workers[-1].succeed(held.lease)
        assert await workers[-1].take_runs(1) == waiting[-1:]


@virtual
async def test_a_key_passes_on_when_the_run_that_it_admitted_is_cancelled():
    async with Node() as node:
        worker = node.worker(slots=1)
        await worker.greet()
        runs = []
        for name in ("a/held", "a/cancelled", "a/next"):
            await node.create(name, concurrency_key="k", max_concurrent_per_key=1)
            runs.append(await node.trigger(name))
        (held,) = await worker.take()
        await worker.succeed(held.lease)
        await node.cancel(runs[1])
        worker.credit(1)
        assert await worker.take_runs(1) == runs[2:]


@virtual
async def test_runs_survive_many_different_workers_coming_and_going():
    async with Node() as node:
        await node.create()
        run = await node.trigger()
        for number in range(200):
            passing = node.worker(worker_id=f"p{number}", handlers=["h", f"h{number}"])
            await passing.greet(credit=0)
            await passing.close()
        assert len(node.dispatcher.sessions._offers) < 100
        worker = node.worker()
        await worker.greet()
        assert await worker.take_runs(1) == [run]


@virtual
async def test_finding_the_queues_of_many_jobs_yields():
    class SlowName(str):
        def __hash__(self):
            freeze(slicing.SLICE_MS / 1_000)
            return super().__hash__()

    node, queues = Node(), {f"q{number}" for number in range(200)}
    for queue in queues:
        node.state.links.count_queue(SlowName(queue), "a", 1)
    service = QueueService(
        node.replica,
        Slices(node.replica.clock),
        workers=list,
        job_names=SortedNames,
        require_reconciled=None,
    )
    listing = asyncio.ensure_future(service._names(ScopeKind.QUEUE))
    await asyncio.sleep(0)
    assert not listing.done()
    assert await listing == queues
