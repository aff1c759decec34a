"""Watches, exports and the access log across shards: repeats are possible, gaps are not."""

import asyncio
import contextlib
from itertools import pairwise

import pytest

from tests.support.api import until
from tests.support.shards import sharded
from tests.support.spanning import PLACES, Watch, fill, job, move, spread, user
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.v1.run_pb2 import RUN_STATE_CANCELLED
from tocsin_node.service import _export
from tocsin_node.service.runs import watches
from tocsin_node.service.runs.watches import TIME_BASE
from tocsin_node.shards.spanning import ticks, timeline, watch


@pytest.fixture(autouse=True)
def quick_heartbeats(monkeypatch):
    monkeypatch.setattr(watches, "HEARTBEAT_MS", 40)
    monkeypatch.setattr(watch, "HEARTBEAT_MS", 40)
    monkeypatch.setattr(ticks, "IDLE_MS", 20)
    monkeypatch.setattr(timeline, "WINDOW_MS", 5)


async def passed(cluster, watching):
    """Waits until a watch's revision is later than everything so far, and closes the watch."""
    newest_ms = max([(await cluster.state(shard)).time_ms for shard in cluster.shards])
    await watching.until(lambda: watching.revision > TIME_BASE + newest_ms + timeline.WINDOW_MS)
    watching.call.cancel()
    return watching.revision


def cancelled(watching):
    return {name for name, run in watching.runs.items() if run.state == RUN_STATE_CANCELLED}


async def test_a_watch_resumes_from_one_number_also_with_idle_shards(tmp_path):
    async with spread(tmp_path) as cluster:
        caller = user(cluster)
        _, names = await fill(caller)
        watching = await Watch(caller).catch_up()
        assert watching.runs.keys() == set(names)
        later = await caller.trigger("b/j0")
        await watching.until(lambda: later in watching.runs)
        revision = await passed(cluster, watching)
        await caller.call("CancelRuns", names=names[:5])
        resumed = await Watch(user(cluster, 2), revision).catch_up()
        assert resumed.runs.keys() == cancelled(resumed) == set(names[:5])
        narrowed = await Watch(caller, revision, parent="a").catch_up()
        assert narrowed.runs.keys() == {names[0]}

        await caller.call("DeleteJob", name="a/j0")
        await caller.call("DeleteJob", name="a/j1", cancel_active_runs=True)
        error = await caller.error("WatchRuns", from_revision=revision, parent="a")
        assert error.reason == "REVISION_COMPACTED"


async def test_a_lists_revision_starts_a_watch(tmp_path):
    async with spread(tmp_path) as cluster:
        caller = user(cluster)
        _, names = await fill(caller, jobs=2)
        for _ in range(10):  # one shard's log is far ahead of the others
            await caller.trigger("b/j1")
        listed = (await caller.call("ListRuns")).runs
        await caller.call("CancelRuns", names=names[:5])
        for revision in {run.revision for run in listed}:
            watching = await Watch(caller, revision).catch_up()
            assert cancelled(watching) == set(names[:5])
            watching.call.cancel()


async def test_a_watch_misses_nothing_across_a_move(tmp_path):
    async with spread(tmp_path) as cluster:
        caller = user(cluster)
        _, names = await fill(caller, jobs=2)
        for _ in range(20):  # the moved runs' revisions lie in the target's past
            await caller.trigger("b/j1")
        revision = await passed(cluster, await Watch(caller).catch_up())
        live = await Watch(caller).catch_up()
        await caller.call("CancelRuns", names=[names[0]])
        await move(cluster, "a", 2)
        await caller.call("CancelRuns", names=[names[5]])
        await live.until(lambda: cancelled(live) == {names[0], names[5]})
        resumed = await Watch(caller, revision).catch_up()
        assert cancelled(resumed) == {names[0], names[5]}


async def test_a_watch_from_before_there_were_shards_follows_new_ones(tmp_path):
    async with sharded(tmp_path, shards=1) as cluster, cluster.client() as client:
        caller, seen = user(cluster), set()
        await fill(caller, ["d"], jobs=1)
        old = await Watch(caller).catch_up()
        old.call.cancel()

        async def follow():
            async for changes in client.watch_runs():
                seen.update(run.name for run in changes.runs)

        following = asyncio.create_task(follow())
        await until(lambda: seen)
        later = {await caller.trigger("d/j0")}
        for namespace in "a", "b":
            await cluster.place(namespace, await cluster.add_shard())
            later.update((await fill(caller, [namespace], jobs=1))[1])
            await until(lambda: later <= seen)
        following.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await following
        assert later <= (await Watch(caller, old.revision).catch_up()).runs.keys()


async def export(caller, cursor="", **request):
    found, gap = [], False
    while True:
        page = await caller.call("ExportRuns", cursor=cursor, **request)
        assert len(page.runs) <= request.get("page_size", 100)
        found, cursor, gap = found + list(page.runs), page.cursor, gap or page.gap
        if page.caught_up:
            assert all(
                a.end_time.ToNanoseconds() <= b.end_time.ToNanoseconds() for a, b in pairwise(found)
            )
            return [run.name for run in found], cursor, gap


async def test_an_export_has_each_end_once_across_new_shards_and_moves(tmp_path, monkeypatch):
    monkeypatch.setattr(_export, "SCANNED_MAX", 7)
    async with sharded(tmp_path, shards=1) as cluster:
        caller = user(cluster)
        _, first = await fill(caller, ["d"], jobs=4)
        await caller.call("CancelRuns", names=first)
        page = await caller.call("ExportRuns", page_size=2)
        for namespace in "a", "b":
            await cluster.place(namespace, await cluster.add_shard())
        _, names = await fill(caller, ["a", "b"], jobs=15)
        for at in range(0, 20, 2):
            await caller.call("CancelRuns", names=names[at : at + 2])
        second = await caller.call("ExportRuns", cursor=page.cursor, page_size=9)
        await move(cluster, "a", 2)
        await move(cluster, "d", 1)
        await caller.call("CancelRuns", names=names[20:])
        rest, cursor, gap = await export(caller, second.cursor, page_size=4)
        assert sorted([run.name for run in (*page.runs, *second.runs)] + rest) == sorted(
            first + names
        )
        assert (gap, second.gap) == (False, False)
        assert (await export(caller, cursor))[::2] == ([], False)
        assert (await export(caller, filter="job=a/j14"))[0] == [names[28]]

        await caller.call("RetryRuns", names=names[:2])
        await caller.call("CancelRuns", names=names[:2])
        await caller.call("DeleteJob", name="b/j0")
        again, cursor, gap = await export(caller, cursor)
        assert (again, gap) == ([names[0]], True)
        await move(cluster, "b", 0)
        assert (await export(caller, cursor))[::2] == ([], False)


async def test_the_access_log_has_rising_numbers_without_gaps(tmp_path):
    async with sharded(tmp_path, shards=1, secured=True) as cluster, cluster.client() as admin:
        caller = user(cluster)
        policies = [NamespacePolicy(name, ["default"]) for name in PLACES]
        await admin.apply_access(AccessPolicy(namespaces=policies))
        await caller.call("CreateJob", job=job("d/old"))
        old = [event async for event in admin.access_log()]
        for namespace in "a", "b":
            await cluster.place(namespace, await cluster.add_shard())

        async def read(after=0, **request):
            found = []
            while page := (
                await caller.call("ListAccessEvents", after_sequence=after, **request)
            ).events:
                found, after = found + list(page), page[-1].sequence
            return found

        jobs, names = await fill(caller, ["a", "b", "d"], jobs=4)
        events = await read(old[-1].sequence, page_size=5)
        assert sorted(event.target for event in events) == sorted(jobs + names)
        assert all(TIME_BASE < a.sequence < b.sequence for a, b in pairwise(events))
        assert not any(event.follows_gap for event in events)
        whole = await read(page_size=1)
        assert whole[len(old) :] == events
        assert await read(page_size=3, newest_first=True) == whole[::-1]
        assert await read(events[7].sequence - 1) == events[7:]  # as `tocsin access log` starts
        assert await read(administrative_only=True) == [e for e in whole if e.administrative]

        async def write(name):
            return [await caller.trigger(name) for _ in range(8)]

        writing = asyncio.gather(*map(write, jobs[:3]))
        followed = events[-1:]
        while not writing.done():
            followed += await read(followed[-1].sequence)
        followed += await read(followed[-1].sequence)
        expected = [name for written in await writing for name in written]
        assert sorted(event.target for event in followed[1:]) == sorted(expected)
