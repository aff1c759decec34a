"""TriggerJobs: many runs in one call, each under an id of its own, each refused for itself."""

import asyncio
from datetime import timedelta
from typing import Any

import grpc

from tests.support.api import ServerCluster, Stubs, create, refusal
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.core import machine
from tocsin_node.core.command import TriggerJob
from tocsin_node.raft.errors import DiskFull
from tocsin_node.replica import Replica
from tocsin_node.service.jobs import _triggers

Trigger = job_pb2.TriggerJobsRequest.Trigger


async def many(stubs: Stubs, *triggers: Trigger) -> Any:
    return await stubs.jobs.TriggerJobs(
        job_pb2.TriggerJobsRequest(triggers=triggers, request_id="call")
    )


async def test_each_is_made_once_and_each_refusal_is_its_own(one: Stubs) -> None:
    await create(one, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    triggers = [
        Trigger(name="report", request_id="a"),
        Trigger(name="report", request_id="b", payload_override=b'{"n": 1}'),
        Trigger(name="missing", request_id="c"),
        Trigger(name="no such/name/at all", request_id="no id"),
        Trigger(name="default/report", request_id="a"),
        Trigger(name="report", request_id="a", payload_override=b"else"),
    ]
    for _ in range(2):  # a repeat says the same
        results = (await many(one, *triggers)).results
        assert [result.run.name for result in results] == [
            "default/report/manual-a",
            "default/report/manual-b",
            "",
            "",
            "default/report/manual-a",
            "",
        ]
        assert [result.status.code for result in results] == [
            0,
            0,
            grpc.StatusCode.NOT_FOUND.value[0],
            grpc.StatusCode.INVALID_ARGUMENT.value[0],
            0,
            grpc.StatusCode.INVALID_ARGUMENT.value[0],
        ]
        assert "triggers[3].name" in str(results[3].status)
        assert "REQUEST_ID_REUSED" in str(results[5].status)
    found = await one.runs.ListRuns(run_pb2.ListRunsRequest())
    assert len(found.runs) == 2
    plain = await many(one, Trigger(name="report"), Trigger(name="report"))
    assert [each.run.name for each in plain.results] == [
        "default/report/manual-call-0",
        "default/report/manual-call-1",
    ]
    bare = one.jobs.TriggerJobs(job_pb2.TriggerJobsRequest(triggers=triggers))
    assert (await refusal(bare)).fields == ["request_id"]


async def test_each_run_is_told_as_it_is_read_though_many_are_alike(one: Stubs) -> None:
    for name in ("report", "other"):
        await create(one, name, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    await create(one, "single", overlap_policy=job_pb2.OVERLAP_POLICY_SKIP)
    jobs = ["report", "report", "other", "single", "single", "report", "report", "missing", "other"]
    triggers = [
        Trigger(name=name, payload_override=f'{{"n": {at}}}'.encode() if at in (1, 6) else None)
        for at, name in enumerate(jobs)
    ]
    results = (await many(one, *triggers)).results
    assert [result.HasField("run") for result in results] == [name != "missing" for name in jobs]
    for at, result in enumerate(results):
        if result.HasField("run"):
            read = await one.runs.GetRun(run_pb2.GetRunRequest(name=result.run.name))
            read.run.ClearField("state_reason")  # why it still waits, which is asked at each read
            assert read.run == result.run, triggers[at]
    assert len({result.run.idempotency_key for result in results}) == len(jobs)


async def test_how_many_may_be_asked_at_once(one: Stubs) -> None:
    none = await refusal(many(one))
    assert (none.reason, none.code) == ("FIELD_INVALID", grpc.StatusCode.INVALID_ARGUMENT)
    triggers = [Trigger(name="report", request_id=f"n{number}") for number in range(1_001)]
    assert (await refusal(many(one, *triggers))).reason == "FIELD_INVALID"
    await create(one, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    results = (await many(one, *triggers[:1_000])).results
    assert [result.run.name for result in results] == [
        f"default/report/manual-n{number}" for number in range(1_000)
    ]


async def test_a_call_of_which_a_part_was_refused_does_not_say_that_nothing_was_done(
    one: Stubs, monkeypatch: Any
) -> None:
    await create(one, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    execute_many = Replica.execute_many

    async def full(self: Replica, batch: Any, **options: Any) -> Any:
        if len(batch) < _triggers.PART_TRIGGERS and not options.get("reserved"):
            raise DiskFull("on purpose")
        return await execute_many(self, batch, **options)

    triggers = [Trigger(name="report")] * (_triggers.PART_TRIGGERS + 1)
    with monkeypatch.context() as patched:
        patched.setattr(Replica, "execute_many", full)
        assert (await refusal(many(one, *triggers))).reason == "OUTCOME_UNKNOWN"
        assert (await refusal(many(one, *triggers[:1]))).reason == "DISK_FULL"
    results = (await many(one, *triggers)).results
    assert len({result.run.name for result in results}) == len(triggers)


async def test_every_node_takes_them_at_once_and_none_is_made_twice(three: ServerCluster) -> None:
    stubs = list(three.stubs.values())
    await create(stubs[0], overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    triggers = [Trigger(name="report", request_id=f"n{number}") for number in range(100)]
    answers = await asyncio.gather(*(many(each, *triggers) for each in stubs))
    names = [[result.run.name for result in answer.results] for answer in answers]
    assert names[0] == names[1] == names[2]
    found = await stubs[0].runs.ListRuns(run_pb2.ListRunsRequest(page_size=1_000))
    assert len(found.runs) == 100


async def test_a_log_entry_sets_at_most_one_part_of_timers(one: Stubs, monkeypatch: Any) -> None:
    await create(one, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    counts, apply_entry = [], machine.apply_entry

    def counted(state, index, stamp_ms, commands):
        counts.append(sum(isinstance(each, TriggerJob) for each in commands))
        return apply_entry(state, index, stamp_ms, commands)

    monkeypatch.setattr(machine, "apply_entry", counted)
    timers = [
        Trigger(name="report", key=f"k{n}", delay=timedelta(days=1))
        for n in range(_triggers.TRIGGERS_MAX)
    ]
    await many(one, *timers)
    assert sum(counts) == len(timers)
    assert max(counts) == _triggers.PART_TRIGGERS
