"""Moves between real shards in this process, through the client."""

import asyncio
import contextlib
import logging
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.api import until
from tests.support.shards import sharded
from tocsin import Cron, Job, RunState, Worker
from tocsin.errors import FailedPrecondition, InvalidArgument, NotFound
from tocsin.shards import MoveState
from tocsin_node.core.command import RecordOldWorkers
from tocsin_node.shards.moving import driver, parts


async def move(client, *namespaces, **options):
    return await client.wait_for_move(await client.move_namespaces(namespaces, **options))


@contextlib.asynccontextmanager
async def serving(cluster, handler):
    worker = Worker([cluster.stubs().address], queues=["default"])
    worker.add_handler("h", handler)
    task = asyncio.create_task(worker.serve())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.quick
async def test_tied_namespaces_move_there_and_back_while_they_are_used(tmp_path, caplog):
    tokens = []

    async def handler(context):
        if context.job == "a/first":
            tokens.append(context.fencing_token)

    async def use():
        while not is_done:
            run = await client.trigger("a/first")
            assert (await run.wait(20)).state is RunState.SUCCEEDED

    async with sharded(tmp_path, 3) as cluster, cluster.client() as client:
        await cluster.place("a", 0)
        await client.create_job(Job(name="a/first", handler="h"))
        await client.create_job(Job(name="b/second", handler="h", after=["a/first"]))
        planned = await client.move_namespaces(["a"], to=1, validate_only=True)
        assert planned.state is MoveState.PLANNED
        assert (planned.namespaces, planned.job_count) == (("a", "b"), 2)
        assert planned.ties == {"b": "a job of b depends on a job of a"}
        assert await client.list_moves() == []
        async with serving(cluster, handler):
            is_done, using = False, asyncio.create_task(use())
            for source, target in (0, 1), (1, 2), (2, 0):
                done = await move(client, "a", to=target)
                assert (done.state, done.source) == (MoveState.DONE, source), done.detail
                assert len((await cluster.state(target)).jobs) == 2
                assert not (await cluster.state(source)).jobs
                count = len(tokens)
                await until(lambda count=count: len(tokens) > count or using.done())
            is_done = True
            await using
        assert tokens == sorted(set(tokens))
        assert [each.target for each in await client.list_moves()] == [0, 2, 1]
        again = await client.move_namespaces(["a"], to=0)
        assert (again.state, again.id) == (MoveState.DONE, 0)
    assert not [each for each in caplog.records if each.levelno >= logging.ERROR]


async def test_a_busy_move_can_be_aborted_or_forced(tmp_path, monkeypatch):
    attempts, stopped = [], []

    async def handler(context):
        attempts.append(context.attempt)
        if len(attempts) == 1:
            context.on_stop(stopped.append)
            await asyncio.Event().wait()

    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await cluster.place("a", 1)
        await client.create_job(Job(name="a/job", handler="h", uncounted_drains=1))
        async with serving(cluster, handler):
            run = await client.trigger("a/job")
            await until(lambda: attempts)
            monkeypatch.setattr(driver, "LEASE_AGE_MS", 0)
            waiting = await client.move_namespaces(["a"], to=0)
            await until(lambda: cluster.shards[1].servers["n1"].group.replica.state.moves.departure)
            repeated = await client.move_namespaces(["a"], to=0)
            assert (repeated.id, repeated.detail) == (waiting.id, f"waiting for 1 run: {run.name}")
            with pytest.raises(FailedPrecondition, match="without --force; run tocsin shard abort"):
                await client.move_namespaces(["a"], to=0, force=True)
            with pytest.raises(FailedPrecondition, match=f"move {waiting.id} is in progress"):
                await client.move_namespaces(["b"], to=1)
            aborted = await client.wait_for_move(await client.abort_move(waiting.id))
            assert (aborted.state, aborted.detail) == (MoveState.ABORTED, "aborted by request")
            monkeypatch.setattr(driver, "QUIET_MS", 0)
            monkeypatch.setattr(parts, "STOP_S", 0)
            done = await move(client, "a", to=0, force=True)
            assert (await client.abort_move(done.id)).state is MoveState.DONE
            ended = await run.wait(20)
            assert ended.state is RunState.SUCCEEDED
            assert ended.attempts[0].error.kind == "draining"
            await until(lambda: stopped)


async def test_bad_requests_older_workers_and_plans(tmp_path):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        for name, shard in {"old": 0, "new": 0, "empty": 1}.items():
            await cluster.place(name, shard)
        for name in "old", "new":
            await client.create_job(Job(name=f"{name}/job", handler="h", queue=name))
        await cluster.execute(0, RecordOldWorkers(("old",)))
        for error, words, namespaces, target in (
            (InvalidArgument, "1 to 1000", [], 1),
            (InvalidArgument, "1 to 1000", [f"n{n}" for n in range(1_001)], 1),
            (InvalidArgument, r"namespaces\[0\]", ["new/job"], 1),
            (NotFound, "no shard 7", ["new"], 7),
            (NotFound, "no shard -1", ["new"], -1),
            (FailedPrecondition, "queue old.*--allow-older-workers", ["old"], 1),
        ):
            with pytest.raises(error, match=words):
                await client.move_namespaces(namespaces, to=target)
        with pytest.raises(InvalidArgument, match="a recent move"):
            await client.abort_move(12345)
        with pytest.raises(InvalidArgument, match="other than home"):
            await client.plan_balance(empty_shards=[0])
        with pytest.raises(NotFound):
            await client.plan_balance(empty_shards=[7])
        (planned,) = await client.plan_balance()
        assert (planned.namespaces, planned.source, planned.target) == (("new",), 0, 1)
        assert (await move(client, "old", to=1, allow_older_workers=True)).state is MoveState.DONE
        assert await client.plan_balance() == []
        emptying = await client.plan_balance(empty_shards=[1])
        assert [each.namespaces for each in emptying] == [("old",), ("empty",)]
        await cluster.add_shard()
        with pytest.raises(FailedPrecondition, match="new is in shard 0, old is in shard 1"):
            await client.move_namespaces(["old", "new"], to=2)


async def test_a_forced_move_names_a_backfill_and_halts_nothing_for_it(tmp_path):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await cluster.place("a", 1)
        await client.create_job(Job(name="a/job", handler="nobody", schedules=[Cron("0 * * * *")]))
        since = datetime.now(UTC) - timedelta(days=3)
        await client.backfill("a/job", since, max_concurrent_runs=1, again=True)
        state = await cluster.state(1)
        started = await client.move_namespaces(["a"], to=0, force=True)
        await until(lambda: state.moves.departure)
        waiting = await client.move_namespaces(["a"], to=0, force=True)
        assert waiting.detail.startswith("waiting for the backfill of a/job (tocsin job backfill")
        await client.cancel_backfill("a/job")
        assert (await client.wait_for_move(started)).state is MoveState.DONE
        assert len((await cluster.state(0)).transfers.halts["a"]) == 1
