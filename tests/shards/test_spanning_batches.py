"""Writes that name several namespaces: order, request ids, and retries after a move."""

import asyncio

from tests.support.access import User
from tests.support.api import config, refusal, running, until
from tests.support.spanning import AWARE, PLACES, fill, job, move, names, spread, user
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.core.movement import Step
from tocsin_node.service import status
from tocsin_node.service.status import from_status
from tocsin_node.shards.moving.driver import Driver
from tocsin_node.shards.spanning import span


def outcomes(response):
    return [
        (getattr(each, "name", None) or each.run.name, each.status.message, fields(each.status))
        for each in response.results
    ]


def fields(item):
    return [each.field for each in status.from_status(item).violations]


async def test_batches_answer_as_on_one_shard(tmp_path):
    async with spread(tmp_path / "3") as cluster, running(config(tmp_path / "1")) as single:
        callers = user(cluster, 2), User(single.stubs["n1"].channel)
        jobs = [
            *(job("a/x"), job("b/x"), job("c/x", after=[{"job": "a/x"}]), job("d/x", priority=99)),
            *(job("Bad"), job("a/y", after=[{"job": "c/x"}]), job("b/y", handler=""), job("d/y")),
        ]
        columns = {
            "names": ["a/k", "b/k", "d/k", "a/l"],
            "definitions": [job_pb2.Job(handler=name).SerializeToString() for name in "hg"],
            "places": [0, 1, 1, 0],
            "payloads": [b"1", b"2", b"3", b"4"],
        }
        triggers = [{"name": name} for name in ("b/x", "a/x", "none/x", "?", "d/y", "b/x")]
        runs = [
            "d/y/manual-t-4",
            "a/x/manual-t-1",
            "b/x/manual-none",
            "b/x/manual-t-5",
            "a/x/manual-t-1",
        ]
        for method, request in [
            ("ApplyJobs", {"jobs": jobs}),
            ("ApplyJobs", {"columns": columns}),
            ("ApplyJobs", {"columns": {**columns, "names": ["a/k", "b/m", "d/k", "a/m"]}}),
            ("TriggerJobs", {"triggers": triggers, "request_id": "t"}),
            ("CancelRuns", {"names": runs, "validate_only": True}),
            ("CancelRuns", {"names": runs}),
            ("RetryRuns", {"names": runs, "downstream": True}),
        ]:
            got, expected = [await caller.call(method, **request) for caller in callers]
            assert outcomes(got) == outcomes(expected), (method, request)
            assert method == "TriggerJobs" or got == expected
        stored = (await callers[0].call("GetJob", name="d/k")).job
        assert (stored.handler, stored.payload) == ("g", b"3")
        for method, request in [
            ("ApplyJobs", {"jobs": jobs, "request_id": ""}),
            ("ApplyJobs", {"jobs": jobs * 126}),
            ("ApplyJobs", {"columns": {**columns, "places": [0, 1, 2, 0]}}),
            ("ApplyJobs", {}),
            ("TriggerJobs", {"triggers": triggers * 167}),
            ("CancelRuns", {"names": [*runs, "?"]}),
            ("CancelRuns", {"names": runs, "reason": "x" * 300}),
            ("RetryRuns", {"names": runs, "filter": "*"}),
        ]:
            got, expected = [await caller.error(method, **request) for caller in callers]
            assert (got.reason, got.message) == (expected.reason, expected.message)


async def test_a_retry_after_a_move_has_no_further_effect(tmp_path):
    async with spread(tmp_path) as cluster:
        caller = user(cluster)
        jobs = [job(f"{namespace}/j{n}") for n in range(2) for namespace in PLACES]
        runs = [f"{each['name']}/manual-t-{at}" for at, each in enumerate(jobs)]
        requests = [
            ("ApplyJobs", {"jobs": jobs, "request_id": "j"}),
            ("TriggerJobs", {"triggers": [{"name": e["name"]} for e in jobs], "request_id": "t"}),
            ("CancelRuns", {"parent": "a", "filter": "job=a/j1", "request_id": "f"}),
            ("CancelRuns", {"names": runs, "request_id": "c"}),
        ]
        first = [await caller.call(method, **request) for method, request in requests]
        await caller.call("RetryRuns", names=runs)
        await caller.call("ApplyJobs", jobs=[job("a/j0", description="edited")])
        await move(cluster, "a", 2)
        for (method, request), expected in zip(requests, first, strict=True):
            repeated = await caller.call(method, **request)
            assert outcomes(repeated) == outcomes(expected)
            if "filter" in request:  # Only the leader that cancelled the runs counted the timers.
                assert expected.HasField("timer_count")
                expected.ClearField("timer_count")
            assert method == "TriggerJobs" or repeated == expected
        assert (await caller.call("GetJob", name="a/j0")).job.description == "edited"
        assert sorted(await names(caller, "ListRuns", "runs", filter="state=PENDING")) == sorted(
            runs
        )
        other = [job("a/other"), job("b/other")]
        assert (
            await caller.error("ApplyJobs", jobs=other, request_id="j")
        ).reason == "REQUEST_ID_REUSED"


async def test_a_batch_names_a_missing_shard_and_can_be_repeated(tmp_path):
    async with spread(tmp_path) as cluster:
        caller, jobs = user(cluster), [job(f"{namespace}/j") for namespace in PLACES]
        await cluster.stop_shard(2)
        error = await caller.error("ApplyJobs", jobs=jobs, request_id="r")
        assert (error.reason, error.detail["shard"]) == ("OUTCOME_UNKNOWN", "2")
        await cluster.start_shard(2)
        async with cluster.client() as client:
            assert "b/j" not in [each.name async for each in client.list_jobs()]
        repeated = await caller.call("ApplyJobs", jobs=jobs, request_id="r")
        assert [each.created for each in repeated.results] == [True] * len(jobs)


async def test_bulk_changes_during_a_move_reach_each_run_once(tmp_path, monkeypatch):
    monkeypatch.setattr(span, "MOVE_PATIENCE_S", 0)
    async with spread(tmp_path) as cluster:
        caller, sealed, resume = user(cluster), asyncio.Event(), asyncio.Event()
        _, runs = await fill(caller)
        step = Driver._step

        async def held_step(self, departure):
            if departure.step is Step.SEALED:
                sealed.set()
                await resume.wait()
            await step(self, departure)

        monkeypatch.setattr(Driver, "_step", held_step)
        moving = asyncio.create_task(move(cluster, "a", 2))
        await until(sealed.is_set)
        sweep = {"filter": "*", "request_id": "s"}
        error = await refusal(caller.open("CancelRuns", metadata=AWARE, **sweep))
        assert (error.reason, error.detail["cause"]) == ("OUTCOME_UNKNOWN", "NAMESPACE_MOVING")
        target = await cluster.state(2)
        await until(lambda: "s" in target.requests and not target.waiting)
        waiting = caller.open("TriggerJobs", triggers=[{"name": "a/j0"}, {"name": "b/j0"}])
        await until(lambda: target.waiting)
        resume.set()
        await moving
        later = {each.run.name for each in (await waiting).results}
        while (swept := await caller.call("CancelRuns", **sweep)).in_progress:
            pass
        assert swept.changed_count == len(runs)
        states = {run.name: run.state for run in (await caller.call("ListRuns")).runs}
        assert states == dict.fromkeys(runs, run_pb2.RUN_STATE_CANCELLED) | dict.fromkeys(
            later, run_pb2.RUN_STATE_PENDING
        )
        assert await caller.call("CancelRuns", **sweep) == swept


async def test_a_batch_with_many_new_namespaces_takes_few_entries(tmp_path):
    async with spread(tmp_path) as cluster:
        caller = user(cluster, 1)
        states = [await cluster.state(shard) for shard in cluster.shards]
        before = sum(state.log_index for state in states)
        jobs = [job(f"n{number}/j") for number in range(998)]
        jobs += [
            job(f"tied{n}/j", after=[{"job": name}]) for n, name in enumerate(["n7/j", "tied0/j"])
        ]
        applied = await caller.call("ApplyJobs", jobs=jobs)
        assert [each.name for each in applied.results if each.created] == [e["name"] for e in jobs]
        assert all(len(state.jobs) > 100 for state in states)
        assert sum(state.log_index for state in states) - before < 250
        triggered = await caller.call("TriggerJobs", triggers=[{"name": e["name"]} for e in jobs])
        runs = [each.run.name for each in triggered.results]
        assert (await caller.call("CancelRuns", names=runs)).changed_count == 1_000


async def test_every_shard_leaves_out_ordered_triggers_that_may_overtake(tmp_path):
    async with spread(tmp_path) as cluster:
        caller = user(cluster)
        ordered = {
            "params": [{"name": "account", "default": "acme"}],
            "concurrency_key": "account-{{param.account}}",
            "overlap_policy": job_pb2.OVERLAP_POLICY_IN_ORDER,
        }
        jobs = [job("a/post", **ordered), job("b/post", **ordered), job("b/mail")]
        await caller.call("ApplyJobs", jobs=jobs)
        triggers = [{"name": each["name"]} for each in jobs]
        answer = await caller.call("TriggerJobs", triggers=triggers, may_overtake=True)
        *left_out, mail = answer.results
        assert [from_status(each.status).reason for each in left_out] == ["OUT_OF_TURN"] * 2
        assert await names(caller, "ListRuns", "runs") == [mail.run.name]
        answer = await caller.call("TriggerJobs", triggers=triggers[:2])
        assert [each.HasField("run") for each in answer.results] == [True, True]
