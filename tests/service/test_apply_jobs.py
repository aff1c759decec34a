"""ApplyJobs: many definitions in one call, each for itself, and a repeat that changes nothing."""

import sys
import time
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration

from tests.support.api import ServerCluster, Stubs, create, job, refusal, rid
from tocsin.v1 import job_pb2
from tocsin_node.core.command import ApplyJobs, CreateJobs
from tocsin_node.leader.zones import ZoneKeeper
from tocsin_node.raft.errors import DiskFull
from tocsin_node.replica import Replica
from tocsin_node.service.jobs import _apply


def every(seconds: int) -> job_pb2.Schedule:
    return job_pb2.Schedule(every=Duration(seconds=seconds))


@pytest.fixture(params=["in messages", "by column"], autouse=True)
def form(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both ways to say the same mean the same."""
    monkeypatch.setattr(sys.modules[__name__], "BY_COLUMN", request.param == "by column")


BY_COLUMN = False


async def apply(stubs: Stubs, jobs: list[job_pb2.Job], request_id: str = "") -> list[Any]:
    request = job_pb2.ApplyJobsRequest(request_id=request_id or rid())
    if BY_COLUMN:
        request.columns.CopyFrom(columns_of(jobs))
    else:
        request.jobs.extend(jobs)
    answer = await stubs.jobs.ApplyJobs(request)
    assert answer.reads_columns
    if answer.all_created:
        assert BY_COLUMN
        assert not answer.results
        names = [each.name if "/" in each.name else f"default/{each.name}" for each in jobs]
        result = job_pb2.ApplyJobsResponse.Result
        return [result(name=name, created=True, changed=True) for name in names]
    assert len(answer.results) == len(jobs)
    return list(answer.results)


def columns_of(jobs: list[job_pb2.Job]) -> job_pb2.ApplyJobsRequest.Columns:
    places: dict[bytes, int] = {}
    columns = job_pb2.ApplyJobsRequest.Columns()
    for each in jobs:
        bare = job_pb2.Job()
        bare.CopyFrom(each)
        bare.name, bare.payload = "", b""
        written = bare.SerializeToString(deterministic=True)
        columns.names.append(each.name)
        columns.places.append(places.setdefault(written, len(places)))
        columns.payloads.append(each.payload)
    columns.definitions.extend(places)
    return columns


def said(results: list[Any]) -> list[str]:
    """created, changed, unchanged, or the gRPC code of the refusal."""
    return [
        grpc.StatusCode((result.status.code, _words(result.status.code))).name
        if result.status.code
        else "created"
        if result.created
        else "changed"
        if result.changed
        else "unchanged"
        for result in results
    ]


def _words(code: int) -> str:
    return next(str(each.value[1]) for each in grpc.StatusCode if each.value[0] == code)


async def get(stubs: Stubs, name: str) -> job_pb2.Job:
    answer = await stubs.jobs.GetJob(job_pb2.GetJobRequest(name=name))
    found: job_pb2.Job = answer.job
    return found


async def test_many_jobs_are_stored_in_order(one: Stubs) -> None:
    count = 2 * _apply.PART_JOBS + 7
    jobs = [job(f"job-{n}", schedules=[every(3600)], payload=b"%d" % n) for n in range(count)]
    results = await apply(one, jobs)
    assert said(results) == ["created"] * count
    assert [result.name for result in results] == [f"default/job-{n}" for n in range(count)]
    for number in (0, _apply.PART_JOBS, count - 1):
        stored = await get(one, f"default/job-{number}")
        assert stored.payload == b"%d" % number
        assert stored.next_fire_time.seconds > stored.create_time.seconds


async def test_a_call_of_which_a_part_was_refused_does_not_say_that_nothing_was_done(
    one: Stubs, monkeypatch: Any
) -> None:
    execute = Replica.execute

    async def full(self: Replica, command: Any, **options: Any) -> Any:
        if isinstance(command, CreateJobs) and len(command.names) < _apply.PART_JOBS:
            raise DiskFull("on purpose")
        return await execute(self, command, **options)

    jobs = [job(f"job-{n}") for n in range(_apply.PART_JOBS + 1)]
    with monkeypatch.context() as patched:
        patched.setattr(Replica, "execute", full)
        assert (await refusal(apply(one, jobs, "batch"))).reason == "OUTCOME_UNKNOWN"
        assert (await refusal(apply(one, jobs[-1:]))).reason == "DISK_FULL"
    assert said(await apply(one, jobs, "batch")) == ["created"] * len(jobs)


async def test_new_jobs_are_created_in_the_compact_form(
    three: ServerCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = three.servers[await three.leader()]
    proposed: list[type] = []
    execute = Replica.execute

    async def note(self: Replica, command: Any, **options: Any) -> Any:
        proposed.append(type(command))
        return await execute(self, command, **options)

    monkeypatch.setattr(Replica, "execute", note)
    stubs = three.stubs[leader.node.id]
    assert said(await apply(stubs, [job("a"), job("b")])) == ["created"] * 2
    assert CreateJobs in proposed
    assert ApplyJobs not in proposed


async def test_each_job_is_judged_for_itself(one: Stubs) -> None:
    kept = await create(one, "kept", schedules=[every(60)])
    await create(one, "edited", schedules=[every(60)])
    stale = job("edited", etag=1)
    bad = job("bad", schedules=[job_pb2.Schedule(cron="61 * * * *")])
    results = await apply(one, [kept, job("edited"), stale, bad, job("new"), job("NO NAME")])
    assert said(results) == [
        "unchanged",
        "changed",
        "ABORTED",
        "INVALID_ARGUMENT",
        "created",
        "INVALID_ARGUMENT",
    ]
    assert (await get(one, "default/kept")).etag == kept.etag
    assert not (await get(one, "default/edited")).schedules


async def test_a_repeat_answers_alike_and_changes_nothing(one: Stubs) -> None:
    await create(one, "there", schedules=[every(60)])
    jobs = [job("new"), job("there", etag=1), job("there"), job("there")]
    first = await apply(one, jobs, "batch")
    assert said(first) == ["created", "ABORTED", "changed", "unchanged"]
    # Somebody edits in between; the repeat must not undo that.
    edited = await get(one, "default/new")
    edited.priority = 9
    await one.jobs.UpdateJob(job_pb2.UpdateJobRequest(job=edited, request_id=rid()))
    again = await apply(one, jobs, "batch")
    assert said(again) == said(first)
    assert (await get(one, "default/new")).priority == 9


async def test_another_batch_under_the_same_id_is_refused(one: Stubs) -> None:
    await apply(one, [job("a")], "batch")
    request = job_pb2.ApplyJobsRequest(jobs=[job("b")], request_id="batch")
    refused = await refusal(one.jobs.ApplyJobs(request))
    assert refused.reason == "REQUEST_ID_REUSED"


async def test_a_job_may_come_after_one_of_the_same_batch(one: Stubs) -> None:
    second = job("second", after=[job_pb2.After(job="first")])
    assert said(await apply(one, [job("first"), second])) == ["created", "created"]
    orphan = job("orphan", after=[job_pb2.After(job="nobody")])
    assert said(await apply(one, [orphan])) == ["NOT_FOUND"]


async def test_a_large_payload_travels_in_a_part_of_its_own(one: Stubs) -> None:
    large = bytes(200 * 1024)
    jobs = [job("small"), job("large-1", payload=large), job("large-2", payload=large), job("last")]
    assert said(await apply(one, jobs)) == ["created"] * 4
    assert (await get(one, "default/large-2")).payload == large


async def test_the_size_of_a_batch_is_bounded(one: Stubs) -> None:
    for count in (0, _apply.JOBS_MAX + 1):
        jobs = [job(f"job-{number}") for number in range(count)]
        request = job_pb2.ApplyJobsRequest(jobs=jobs, request_id=rid())
        refused = await refusal(one.jobs.ApplyJobs(request))
        assert (refused.reason, refused.fields) == ("FIELD_INVALID", ["jobs"])


async def test_columns_that_do_not_belong_together_are_refused(one: Stubs) -> None:
    good = columns_of([job("a", handler="x"), job("b", handler="y", payload=b"z")])
    for field, values in (
        ("places", [0]),
        ("places", [0, 2]),
        ("places", [-1, 0]),
        ("payloads", [b"z"]),
    ):
        bad = job_pb2.ApplyJobsRequest(columns=good, request_id=rid())
        bad.columns.ClearField(field)
        getattr(bad.columns, field).extend(values)
        refused = await refusal(one.jobs.ApplyJobs(bad))
        assert refused.fields == [f"columns.{field}"]
    both = job_pb2.ApplyJobsRequest(columns=good, jobs=[job("c")], request_id=rid())
    assert (await refusal(one.jobs.ApplyJobs(both))).fields == ["columns"]
    many = job_pb2.ApplyJobsRequest(request_id=rid())
    many.columns.names.extend(f"job-{number}" for number in range(_apply.JOBS_MAX))
    many.columns.places.extend([0] * _apply.JOBS_MAX)
    many.columns.definitions.append(job("", content_type="x" * 5_000).SerializeToString())
    assert (await refusal(one.jobs.ApplyJobs(many))).fields == ["columns.definitions"]
    unreadable = job_pb2.ApplyJobsRequest(columns=good, request_id=rid())
    unreadable.columns.definitions[1] = b"\xff"
    answer = await one.jobs.ApplyJobs(unreadable)
    assert said(answer.results) == ["created", "INVALID_ARGUMENT"]


async def test_a_repeat_in_the_other_form_is_the_same_request(one: Stubs) -> None:
    jobs = [job("a", payload=b"x", labels={"b": "c", "a": "d"}), job("b", schedules=[every(60)])]
    first = job_pb2.ApplyJobsRequest(columns=columns_of(jobs), request_id="batch")
    assert (await one.jobs.ApplyJobs(first)).all_created
    again = job_pb2.ApplyJobsRequest(jobs=jobs, request_id="batch")
    assert said((await one.jobs.ApplyJobs(again)).results) == ["created", "created"]


async def test_a_follower_passes_a_batch_on(three: ServerCluster) -> None:
    follower = three.stubs[(await three.followers())[0]]
    assert said(await apply(follower, [job("a"), job("b")])) == ["created", "created"]


async def test_a_batch_that_loses_its_leader_goes_to_the_next_one_whole(
    three: ServerCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await three.leader()
    know, left = ZoneKeeper.know, [three.servers[leader]]

    async def hand_over(self: ZoneKeeper, specs: Any, **given: Any) -> None:
        await know(self, specs, **given)
        if left:  # the batch has been read, and nothing of it proposed
            await left.pop().group.engine.transfer()
            await three.leader()  # the next one serves

    monkeypatch.setattr(ZoneKeeper, "know", hand_over)
    asked = [job("a", payload=b"x"), job("b", payload=b"y")]
    assert said(await apply(three.stubs[leader], asked)) == ["created", "created"]
    assert left == []
    assert [(await get(three.stubs[leader], name)).payload for name in "ab"] == [b"x", b"y"]


def once(name, *, ago_s, deadline_s):
    schedule = job_pb2.Schedule(at={"seconds": int(time.time()) - ago_s})
    return job(name, schedules=[schedule], start_deadline=Duration(seconds=deadline_s))


async def test_a_new_job_past_its_start_deadline_is_rejected_as_in_create_job(one):
    late = once("late", ago_s=3_600, deadline_s=60)
    single = await refusal(one.jobs.CreateJob(job_pb2.CreateJobRequest(job=late, request_id=rid())))
    results = await apply(one, [late, once("in-time", ago_s=3_600, deadline_s=7_200)])
    assert [result.created for result in results] == [False, True]
    assert results[0].status.code == single.code.value[0]
    assert results[0].status.message.partition("allowed")[2] == single.message.split("allowed")[1]
    missing = await refusal(one.jobs.GetJob(job_pb2.GetJobRequest(name="late")))
    assert missing.reason == "JOB_NOT_FOUND"


async def test_an_existing_job_past_its_start_deadline_can_be_applied(one):
    stored = once("old", ago_s=3_600, deadline_s=7_200)
    await apply(one, [stored])
    stored.start_deadline.seconds = 60
    for changed in (True, False):
        (result,) = await apply(one, [stored])
        assert (result.status.code, result.changed) == (0, changed)


async def test_long_errors_for_a_full_batch_fit_in_one_response(one):
    labels = {f"key{number}": "ж" * 81 for number in range(16)}
    results = await apply(one, [job(f"j{n}", labels=labels) for n in range(_apply.JOBS_MAX)])
    assert {result.status.code for result in results} == {grpc.StatusCode.INVALID_ARGUMENT.value[0]}
