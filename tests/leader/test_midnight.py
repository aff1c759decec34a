"""Punctual work does not wait behind a large amount of other work."""

import asyncio
from collections import Counter

import pytest

from tests.support.leader import JOB, T0_MS, Node, freeze, until, virtual
from tocsin_node.core import command as c
from tocsin_node.core.model import DAY_MS, Overlap, Schedule, ScheduleKind
from tocsin_node.leader.dispatch import crowd, dispatcher, picking
from tocsin_node.leader.dispatch.placement import Placement
from tocsin_node.leader.dispatch.ready import DELAYED, NOWHERE

DUE_MS = T0_MS + 60_000


def every(interval_ms):
    return (Schedule(ScheduleKind.EVERY, every_ms=interval_ms, start_time_ms=DUE_MS),)


async def firing_order(jobs, *, elected_late=False):
    async with Node() as node:
        for name, fields in jobs.items():
            await node.create(f"team/{name}", **{"schedules": every(DAY_MS), **fields})
        if elected_late:
            await node.depose()
            await asyncio.sleep(63)
            node.elect()
        await asyncio.sleep(61)
    names = [fire.name.removeprefix("team/") for _, fire, _ in node.engine.applied(c.Fire)]
    return list(dict.fromkeys(names))


@pytest.mark.parametrize("elected_late", [False, True])
@virtual
async def test_the_job_whose_next_time_is_nearest_fires_first(elected_late):
    jobs = {
        "once": {"schedules": (Schedule(ScheduleKind.AT, at_time_ms=DUE_MS),)},
        "nightly": {},
        "hourly": {"schedules": every(3_600_000)},
        "tick": {"schedules": (Schedule(ScheduleKind.CRON, "* * * * * *", start_time_ms=DUE_MS),)},
        "urgent": {"priority": 6, "schedules": every(7 * DAY_MS)},
    }
    order = await firing_order(jobs, elected_late=elected_late)
    assert order == ["urgent", "tick", "hourly", "nightly", "once"]


@virtual
async def test_the_queues_of_a_namespace_take_turns_and_the_most_frequent_begins():
    jobs = {name: {"queue": name[0]} for name in ("a1", "a2", "a3", "b1", "b2")}
    jobs["tick"] = {"queue": "c", "schedules": every(1_000)}
    assert await firing_order(jobs) == ["tick", "a1", "b1", "a2", "b2", "a3"]


@virtual
async def test_a_new_leader_dispatches_before_it_has_loaded_the_runs_for_later(monkeypatch):
    place = Placement.place

    def slowly(self, runs, **options):
        freeze(0.00005 * len(runs))
        place(self, runs, **options)

    async with Node() as node:
        await node.propose(c.UseSchema(8))
        await node.create(overlap=Overlap.ALLOW)
        timers = [c.TriggerJob(node.request(), JOB, None, delay_ms=120_000) for _ in range(1_000)]
        await node.replica.execute_many(timers)
        cancelled, *later = reversed(node.state.waiting)
        ready = await node.trigger()
        await node.depose()
        monkeypatch.setattr(Placement, "place", slowly)
        monkeypatch.setattr(dispatcher, "LATER_STEP", 5)
        node.elect()
        worker = node.worker()
        await worker.greet()
        assert await worker.take_runs(1) == [ready]
        place_of = node.dispatcher._placement.place_of
        assert place_of(cancelled) is NOWHERE
        assert node.dispatcher.knows(cancelled), "the self-check must not report it"
        await node.cancel(cancelled)
        await until(lambda: not node.dispatcher.knows(cancelled))
        assert set(map(place_of, later)) == {DELAYED}


@pytest.mark.parametrize("why", ["frequent", "priority", "later"])
@virtual
async def test_a_herd_reaches_a_few_workers_at_a_time_and_urgent_runs_go_ahead(monkeypatch, why):
    monkeypatch.setattr(crowd, "SPARSE_FACTOR", 1)  # as if each team had many runs
    monkeypatch.setattr(picking, "BACKLOG_MIN", 10)
    monkeypatch.setattr(dispatcher, "BATCHES_IN_FLIGHT_MAX", 1)
    teams = [f"t{number}" for number in range(80)]
    async with Node() as node:
        for team in teams:
            priority = 5 + (why == "priority" and team == "t79")
            await node.create(f"{team}/job", queue=team, overlap=Overlap.ALLOW, priority=priority)
        workers = [node.worker(worker_id=team, queues=[team]) for team in teams]
        await asyncio.gather(*(worker.greet() for worker in workers))
        if why == "frequent":
            await node.trigger("t79/job")
            await workers[-1].take()
        await asyncio.sleep(0.5)
        propose = node.engine.propose_many

        async def slowly(*args, **options):
            await asyncio.sleep(0.01)
            return await propose(*args, **options)

        node.engine.propose_many = slowly
        triggers = [c.TriggerJob(node.request(), f"{team}/job", None) for team in teams]
        if why == "later":
            await node.replica.execute_many(triggers[:-1])
            del triggers[:-1]
            await workers[0].take()
            del workers[0]
        await node.replica.execute_many(triggers)
        *others, urgent = [(await worker.take())[0].lease.fencing_token for worker in workers]
    assert max(Counter(others).values()) == 12
    assert others == sorted(others)
    assert urgent < others[-20]
