"""StreamTriggers: one-item requests as fast as a program likes, each with an outcome of its own."""

import asyncio
from typing import Any

import grpc

from tests.support.api import (
    DEADLINE_S,
    ServerCluster,
    Stubs,
    config,
    create,
    refusal,
    running,
    until,
)
from tocsin.v1 import cluster_pb2, job_pb2, run_pb2
from tocsin_node.core.command import TriggerJob
from tocsin_node.replica import Replica
from tocsin_node.service.jobs import _trigger_streams, _triggers

Trigger = job_pb2.TriggerJobsRequest.Trigger


def message(seq: int, *triggers: Trigger) -> job_pb2.StreamTriggersRequest:
    return job_pb2.StreamTriggersRequest(seq=seq, triggers=triggers)


def said(response: Any) -> list[str]:
    """Names of runs, or gRPC codes."""
    return [each.run.name or str(each.status.code) for each in response.results]


async def test_each_request_is_answered_for_itself_and_a_repeat_alike(one: Stubs) -> None:
    await create(one, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    stream = one.jobs.StreamTriggers()
    for seq in (7, 8):
        await stream.write(
            message(
                seq,
                Trigger(name="report", request_id="a"),
                Trigger(name="missing", request_id="b"),
                Trigger(name="report", request_id="no id"),
                Trigger(name="report", request_id="a", payload_override=b"else"),
                Trigger(name="report", request_id="c", payload_override=b"{}"),
            )
        )
    answers = {answer.seq: answer for answer in [await stream.read(), await stream.read()]}
    not_found, invalid = (
        str(code.value[0]) for code in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.INVALID_ARGUMENT)
    )
    wanted = ["default/report/manual-a", not_found, invalid, invalid, "default/report/manual-c"]
    assert {seq: said(answer) for seq, answer in answers.items()} == {7: wanted, 8: wanted}
    assert "REQUEST_ID_REUSED" in str(answers[7].results[3].status)
    await stream.done_writing()
    assert await stream.read() is grpc.aio.EOF
    found = await one.runs.ListRuns(run_pb2.ListRunsRequest())
    assert len(found.runs) == 2


async def test_a_job_that_is_deleted_with_its_new_run_disturbs_no_other(
    one: Stubs, monkeypatch: Any
) -> None:
    await create(one, "gone")
    await create(one, "kept")
    execute_many = Replica.execute_many

    async def deleted_at_once(self: Replica, batch: Any, **options: Any) -> Any:
        results = await execute_many(self, batch, **options)
        if isinstance(batch[0], TriggerJob):
            await one.jobs.DeleteJob(
                job_pb2.DeleteJobRequest(name="gone", cancel_active_runs=True, request_id="delete")
            )
        return results

    monkeypatch.setattr(Replica, "execute_many", deleted_at_once)
    stream = one.jobs.StreamTriggers()
    triggers = [Trigger(name=name, request_id=name) for name in ("gone", "kept")]
    await stream.write(message(1, *triggers))
    answer = await stream.read()
    assert said(answer) == [str(grpc.StatusCode.NOT_FOUND.value[0]), "default/kept/manual-kept"]
    assert "RUN_NOT_FOUND" in str(answer.results[0].status)
    stream.cancel()


async def test_a_message_that_breaks_the_rules_ends_the_stream(one: Stubs) -> None:
    many = [Trigger(name="report", request_id=f"n{n}") for n in range(_triggers.PART_TRIGGERS + 1)]
    for triggers in ([], many):
        stream = one.jobs.StreamTriggers()
        await stream.write(message(1, *triggers))
        refused = await refusal(stream.read())
        assert (refused.reason, refused.fields) == ("FIELD_INVALID", ["triggers"])


async def test_only_the_leader_answers_and_says_so_when_it_no_longer_leads(
    three: ServerCluster,
) -> None:
    leader = await three.leader()
    follower = (await three.followers())[0]
    refused = await refusal(three.stubs[follower].jobs.StreamTriggers().read())
    assert (refused.code, refused.reason) == (grpc.StatusCode.UNAVAILABLE, "NOT_LEADER")
    assert refused.detail["leader_id"] == leader
    assert refused.detail["leader_address"] == three.stubs[leader].address

    stubs = three.stubs[leader]
    await create(stubs, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    stream = stubs.jobs.StreamTriggers()
    await stream.write(message(1, Trigger(name="report", request_id="a")))
    assert said(await stream.read()) == ["default/report/manual-a"]
    await stubs.cluster.TransferLeadership(
        cluster_pb2.TransferLeadershipRequest(target_id=follower)
    )
    await stream.write(message(2, Trigger(name="report", request_id="b")))
    (result,) = (await stream.read()).results
    assert result.status.code == grpc.StatusCode.UNAVAILABLE.value[0]
    assert "NOT_LEADER" in str(result.status)


async def test_while_many_messages_are_unanswered_no_further_one_is_read(
    three: ServerCluster, monkeypatch: Any
) -> None:
    leader = await three.leader()
    stubs, replica = three.stubs[leader], three.servers[leader].group.replica
    await create(stubs, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    begun: list[int] = []
    go_on = asyncio.Event()
    execute_many = replica.execute_many

    async def slow(batch: Any, **options: Any) -> Any:
        begun.append(len(batch))
        await go_on.wait()
        return await execute_many(batch, **options)

    monkeypatch.setattr(replica, "execute_many", slow)
    stream = stubs.jobs.StreamTriggers()
    count = 3 * _trigger_streams.UNANSWERED_MAX
    for seq in range(count):
        await stream.write(message(seq, Trigger(name="report", request_id=f"n{seq}")))
    await until(lambda: len(begun) == _trigger_streams.UNANSWERED_MAX)
    await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest())  # the node has had time to read
    assert len(begun) == _trigger_streams.UNANSWERED_MAX
    go_on.set()
    assert {(await stream.read()).seq for _ in range(count)} == set(range(count))
    stream.cancel()


async def test_an_idle_stream_is_ended_and_leaves_its_room_to_another(tmp_path, monkeypatch):
    monkeypatch.setattr(_trigger_streams, "STREAMS_MAX", 1)
    async with running(config(tmp_path)) as cluster:
        stubs = cluster.stubs["n1"]
        await create(stubs)
        for name in "ab":
            monkeypatch.setattr(_trigger_streams, "IDLE_MAX_S", 3600)
            stream = stubs.jobs.StreamTriggers(timeout=DEADLINE_S)
            await stream.write(message(1, Trigger(name="report", request_id=name)))
            assert said(await stream.read()) == [f"default/report/manual-{name}"]
            monkeypatch.setattr(_trigger_streams, "IDLE_MAX_S", 0.05)
            await stream.write(message(2, Trigger(name="report", request_id=name)))
            while await stream.read() is not grpc.aio.EOF:
                pass
            assert await stream.code() is grpc.StatusCode.OK


async def test_a_node_that_stops_answers_what_it_has_and_ends_the_stream(
    three: ServerCluster,
) -> None:
    leader = await three.leader()
    stubs = three.stubs[leader]
    await create(stubs, overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW)
    stream = stubs.jobs.StreamTriggers()
    await stream.write(message(1, Trigger(name="report", request_id="a")))
    assert said(await stream.read()) == ["default/report/manual-a"]
    stopping = asyncio.create_task(three.stop_node(leader))
    refused = await refusal(stream.read())
    assert (refused.code, refused.reason) == (grpc.StatusCode.UNAVAILABLE, "SHUTTING_DOWN")
    await stopping


async def test_a_node_that_stops_takes_no_new_stream(three: ServerCluster) -> None:
    """It would wait for its end."""
    leader = await three.leader()
    jobs = three.servers[leader]._services.jobs
    assert jobs is not None
    jobs.close()
    async with asyncio.timeout(DEADLINE_S):
        refused = await refusal(three.stubs[leader].jobs.StreamTriggers().read())
    assert (refused.code, refused.reason) == (grpc.StatusCode.UNAVAILABLE, "SHUTTING_DOWN")
