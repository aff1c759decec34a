"""The rules of docs/reference/worker-protocol.md, in its order, for both of the project's workers.

Every scenario here runs against the Python and the JavaScript worker, and cannot tell which it has.
Add one for each new rule that all workers must follow. Optional extensions have their own tests,
except parked sessions, which are at the end. The JavaScript worker keeps no standbys.
"""

import asyncio
import contextlib
import json
import os
import socket
import time

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration

from tests.support.async_waiting import until
from tests.support.client import PATIENCE, item, refuse
from tests.support.javascript import needs_node
from tests.support.scripted_workers import (
    SLOTS,
    JavaScriptHost,
    JavaScriptWorker,
    PythonWorker,
    name_of,
)
from tocsin.v1 import run_pb2, worker_pb2

RUN = "default/report/20261129T070000Z"
OTHER = "default/report/20261129T080000Z"
FINISHED = b'"finished"'


@pytest.fixture(scope="module")
def javascript_host():
    with contextlib.closing(JavaScriptHost()) as host:
        yield host


@pytest.fixture(params=["python", pytest.param("javascript", marks=needs_node)])
async def worker(request, kit):
    if request.param == "python":
        found = PythonWorker(kit)
    else:
        found = JavaScriptWorker(request.getfixturevalue("javascript_host"))
    with contextlib.closing(found):
        yield found
    for node in kit.nodes:
        await node.stop()  # A worker that ends would wait for an unanswered Hello.


@pytest.fixture
async def node(kit):
    return await kit.node()


async def welcomed(node, *, acknowledges=True, **welcome):
    stream = await node.accept()
    stream.acknowledges = acknowledges
    interval = Duration(nanos=200_000_000)
    stream.welcome(**{"incarnation": "first", "heartbeat_interval": interval, **welcome})
    return stream


@pytest.fixture
async def stream(worker, node):
    """A session whose heartbeats are acknowledged."""
    worker.start(node)
    stream = await welcomed(node)
    await stream.credit(SLOTS, 0)
    return stream


@pytest.fixture
async def manual(worker, node):
    """A session whose heartbeats only the test acknowledges."""
    worker.start(node)
    stream = await welcomed(node, acknowledges=False)
    await stream.credit(SLOTS, 0)
    return stream


def assign(stream, handler, run=RUN, token=9, seq=1, **fields):
    assignment = item(run, token, handler, **fields)
    stream.assign(assignment, seq=seq)
    return assignment.lease


async def running(worker, stream, handler, *arguments, **fields):
    lease = assign(stream, handler, *arguments, **fields)
    await worker.started(lease)
    return lease


def names(heartbeat, lease):
    return any(name_of(each.lease) == name_of(lease) for each in heartbeat.items)


async def heartbeat_with(stream, lease):
    def found():
        return next((each for each in stream.of_kind("heartbeat") if names(each, lease)), None)

    return await stream.until(found)


async def next_heartbeat(stream):
    count = len(stream.of_kind("heartbeat"))
    return (await stream.until(lambda: stream.of_kind("heartbeat")[count:]))[0]


async def report_of(stream, lease):
    return await stream.report(lease.run, lease.fencing_token)


async def error_of(stream, lease):
    report = await report_of(stream, lease)
    return report.error.kind, report.retryable


def acknowledge_heartbeat(stream, **fields):
    stream.send(heartbeat_ack=worker_pb2.HeartbeatAck(**fields))


def kept(*leases):
    return [
        worker_pb2.KeptLease(lease=each, lease_duration=Duration(seconds=30)) for each in leases
    ]


async def first_dialled(nodes):
    """Returns the first new stream, and the nodes that it did not reach."""
    waits = {asyncio.create_task(node.accept()): node for node in nodes}
    done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    first = done.pop()
    return first.result(), waits[first], [node for node in nodes if node is not waits[first]]


# One run


async def test_a_run_is_confirmed_executed_and_reported(worker, stream):
    hello = await stream.frame("hello")
    assert (hello.slots, list(hello.queues), hello.incarnation) == (SLOTS, ["default"], "")
    assert set(hello.handlers) == {"echo", "fail", "obey", "linger", "total"}
    assert hello.machine == ("" if os.getenv("KUBERNETES_SERVICE_HOST") else socket.gethostname())
    lease = await running(worker, stream, "obey")
    assert worker.calls == [(name_of(lease), 1, f"{RUN}#7")]
    await stream.credit(SLOTS - 1, 1)
    worker.finish(lease)
    assert (await report_of(stream, lease)).result == FINISHED
    stream.acknowledge(lease)
    await stream.credit(SLOTS, 1)


async def test_runs_that_share_a_token_are_separate_leases(worker, stream):
    first, second = item(RUN, 9, "obey"), item(OTHER, 9, "obey")
    stream.assign(first, second)
    await worker.started(first.lease)
    await worker.started(second.lease)
    stream.send(cancel=worker_pb2.Cancel(lease=first.lease))
    assert (await report_of(stream, first.lease)).cancelled
    worker.finish(second.lease)
    assert (await report_of(stream, second.lease)).result == FINISHED


async def test_unknown_frames_fields_and_values_are_ignored(worker, stream):
    unknown_field = b"\xfa\xff\x07\x01x"  # number 16,383, with one byte
    stream.send_frame(worker_pb2.SessionResponse.FromString(unknown_field))
    assignment = item(RUN, 9, "echo")
    assignment.MergeFromString(unknown_field)
    stream.assign(assignment)
    assert (await report_of(stream, assignment.lease)).result == b"{}"
    stream.acknowledge(assignment.lease, outcome=99)
    lease = assign(stream, "echo", OTHER, seq=2)
    assert (await report_of(stream, lease)).result == b"{}"


# Connect


async def test_a_redirect_is_followed_to_an_address_that_was_not_given(worker, node, kit):
    leader = await kit.node("n2")
    worker.start(node)
    redirect = worker_pb2.Redirect(leader_id="n2", leader_address=leader.address, term=3)
    (await node.accept()).send(redirect=redirect)
    await (await welcomed(leader)).credit(SLOTS, 0)


async def test_without_a_leader_it_waits_and_tries_another_node(worker, node, kit):
    nodes = [node, await kit.node("n2")]
    worker.start(*nodes)
    stream, _, (other,) = await first_dialled(nodes)
    redirected_at = time.monotonic()
    stream.send(redirect=worker_pb2.Redirect(retry_after=Duration(nanos=300_000_000)))
    await (await welcomed(other)).credit(SLOTS, 0)
    assert time.monotonic() - redirected_at >= 0.29


@pytest.mark.parametrize(
    "code", ["INVALID_ARGUMENT", "UNAUTHENTICATED", "PERMISSION_DENIED", "UNIMPLEMENTED"]
)
async def test_a_repeated_refusal_ends_the_worker(worker, node, code):
    worker.start(node)
    for _ in range(2):
        (await node.accept()).refuse(grpc.StatusCode[code], "REFUSED", "not this worker")
    assert "not this worker" in await worker.ended()


async def test_a_suspended_token_keeps_trying(worker, node):
    worker.start(node)
    for _ in range(3):
        (await node.accept()).refuse(grpc.StatusCode.UNAVAILABLE, "TOKEN_SUSPENDED")
    await (await welcomed(node)).credit(SLOTS, 0)


@pytest.mark.parametrize("is_established", [False, True])
async def test_a_busy_leader_is_tried_again_after_its_delay(worker, node, kit, is_established):
    nodes = [node, await kit.node("n2")]
    worker.start(*nodes)
    stream, leader, _ = await first_dialled(nodes)
    if is_established:
        stream.welcome(leader.id)
        await stream.credit(SLOTS, 0)
    refused_at = time.monotonic()
    stream.refuse(grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED", retry_after=0.7, leader=leader)
    _, again, _ = await first_dialled(nodes)
    assert time.monotonic() - refused_at >= 0.69  # A timer may fire a millisecond early.
    assert again is leader


async def test_a_drain_does_not_wait_for_a_busy_leaders_delay(worker, stream):
    stream.refuse(grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED", retry_after=40)
    await stream.ended.wait()
    await asyncio.sleep(0.1)  # The test passes without this, but may not reach the wait.
    worker.drain()
    assert await worker.ended() == ""


@pytest.mark.parametrize(
    "ending", ["error", "end", pytest.param("silence", marks=pytest.mark.slow)]
)
async def test_a_failed_node_is_left_for_another(worker, node, kit, ending):
    nodes = [node, await kit.node("n2")]
    worker.start(*nodes)
    stream, failed, (other,) = await first_dialled(nodes)
    stream.acknowledges = False
    stream.welcome(failed.id)
    await stream.credit(SLOTS, 0)
    if ending == "error":
        stream.refuse(grpc.StatusCode.UNAVAILABLE, "SHUTTING_DOWN")
    elif ending == "end":
        stream.end()
    await (await welcomed(other)).credit(SLOTS, 0)


# Take runs


async def test_a_handler_starts_only_when_its_heartbeat_is_acknowledged(worker, manual):
    lease = assign(manual, "obey")
    heartbeat = await heartbeat_with(manual, lease)
    await manual.credit(SLOTS - 1, 1)
    acknowledge_heartbeat(manual, seq=0)
    await next_heartbeat(manual)
    assert worker.calls == []
    acknowledge_heartbeat(manual, seq=heartbeat.seq)
    await worker.started(lease)


async def test_a_repeated_assignment_is_ignored(worker, stream):
    lease = await running(worker, stream, "obey")
    assign(stream, "obey", seq=2)
    await stream.credit(SLOTS - 1, 2)
    await report_of(stream, assign(stream, "echo", OTHER, seq=3))
    assert (worker.call_count(lease), worker.stops) == (1, [])


async def test_a_higher_token_ends_the_older_attempt(worker, stream):
    older = await running(worker, stream, "obey")
    newer = assign(stream, "echo", token=10, seq=2)
    assert (await report_of(stream, newer)).result == b"{}"
    await worker.stopped(older)


async def test_a_lease_that_is_lost_before_its_confirmation_never_starts(worker, manual):
    lost, held = item(RUN, 9, "echo"), item(OTHER, 9, "echo")
    manual.assign(lost, held)
    heartbeat = await heartbeat_with(manual, lost.lease)
    acknowledge_heartbeat(manual, seq=heartbeat.seq, lost=[lost.lease])
    await report_of(manual, held.lease)
    await worker.started(held.lease)
    await manual.credit(SLOTS, 1)
    assert worker.call_count(lost.lease) == 0


async def test_a_run_that_is_cancelled_before_its_confirmation_never_starts(worker, manual):
    lease = assign(manual, "echo")
    heartbeat = await heartbeat_with(manual, lease)
    acknowledge_heartbeat(manual, seq=heartbeat.seq, cancels=[worker_pb2.Cancel(lease=lease)])
    assert (await report_of(manual, lease)).cancelled
    assert worker.calls == []


async def test_a_confirmation_after_the_deadline_starts_nothing(worker, manual):
    lease = assign(manual, "echo", lease_seconds=0.3)
    heartbeat = await heartbeat_with(manual, lease)
    await asyncio.sleep(0.3)
    acknowledge_heartbeat(manual, seq=heartbeat.seq)
    assert (await report_of(manual, lease)).released
    assert worker.calls == []


async def test_large_integers_are_unchanged(worker, stream):
    arguments = {"id": 1234567890123456789, "more": [-(2**63), 2**53 + 1, 10**30, 0.1, "1" * 20]}
    payload = json.dumps(arguments).encode()
    lease = await running(worker, stream, "echo", token=2**63 - 1, payload=payload)
    assert json.loads((await report_of(stream, lease)).result) == arguments


async def test_parameters_reach_the_handler(worker, stream):
    assert "params" in (await stream.frame("hello")).features
    assignment = item(RUN, 9, "echo", payload=b'{"a": 1}')
    assignment.params = '{"day": "monday"}'
    stream.assign(assignment)
    result = (await report_of(stream, assignment.lease)).result
    assert json.loads(result) == {"a": 1, "day": "monday"}


# Keep leases


@pytest.mark.slow
async def test_an_idle_worker_sends_heartbeats(worker, stream):
    await stream.until(lambda: len(stream.of_kind("heartbeat")) >= 3)
    heartbeats = stream.of_kind("heartbeat")[:3]
    assert [(each.seq, len(each.items)) for each in heartbeats] == [(1, 0), (2, 0), (3, 0)]


@pytest.mark.slow
@pytest.mark.parametrize("answer", ["keepalives", "no connection"])
async def test_a_handler_is_stopped_when_its_lease_ends(worker, node, manual, answer):
    lease = assign(manual, "obey", lease_seconds=2)
    acknowledge_heartbeat(manual, seq=(await heartbeat_with(manual, lease)).seq)
    await worker.started(lease)
    if answer == "no connection":
        manual.end()
        await worker.stopped(lease)
        await node.stop()
        return
    while not manual.reports():
        acknowledge_heartbeat(manual, seq=0)
        await asyncio.sleep(0.1)
        assert not manual.ended.is_set()
    assert await error_of(manual, lease) == ("lease-lost", True)


async def test_a_lost_lease_is_stopped_and_no_longer_renewed(worker, stream):
    lease = await running(worker, stream, "linger")
    acknowledge_heartbeat(stream, lost=[lease])
    await worker.stopped(lease)
    await next_heartbeat(stream)  # This one may have been sent before.
    assert not names(await next_heartbeat(stream), lease)


@pytest.mark.parametrize("how", ["frame", "acknowledgement"])
async def test_a_cancellation_stops_the_handler(worker, stream, how):
    lease = await running(worker, stream, "obey")
    if how == "frame":
        stream.send(cancel=worker_pb2.Cancel(lease=lease))
    else:
        acknowledge_heartbeat(stream, cancels=[worker_pb2.Cancel(lease=lease)])
    assert (await report_of(stream, lease)).cancelled


async def test_a_timeout_stops_the_handler(worker, stream):
    lease = assign(stream, "obey", timeout_seconds=0.2)
    assert await error_of(stream, lease) == ("timed-out", True)


async def test_a_handler_that_does_not_stop_keeps_its_lease_and_slot(worker, stream):
    lease = await running(worker, stream, "linger")
    stream.send(cancel=worker_pb2.Cancel(lease=lease))
    await worker.stopped(lease)
    await next_heartbeat(stream)  # This one may have been sent before.
    assert names(await next_heartbeat(stream), lease)
    await stream.credit(SLOTS - 1, 1)
    assert stream.reports() == {}
    worker.finish(lease)
    assert (await report_of(stream, lease)).result == FINISHED


# Report


async def test_a_failure_is_retryable(worker, stream):
    report = await report_of(stream, assign(stream, "fail"))
    assert (report.error.message, report.retryable) == ("broken", True)
    assert "broken" in report.details.traceback


@pytest.mark.parametrize("outcome", ["APPLIED", "ALREADY_APPLIED", "FENCED", "RUN_NOT_FOUND"])
async def test_a_lease_is_forgotten_whatever_the_outcome(worker, node, stream, outcome):
    lease = assign(stream, "echo")
    await report_of(stream, lease)
    stream.acknowledge(lease, f"COMPLETION_OUTCOME_{outcome}")
    stream.end()
    assert not (await (await node.accept()).frame("hello")).held


@pytest.mark.parametrize(
    ("reads", "is_ignored"), [([], False), (["time"], True), (["time", "period"], False)]
)
async def test_a_success_tells_if_the_handler_read_only_its_own_time(stream, reads, is_ignored):
    lease = assign(stream, "echo", payload=json.dumps({"reads": reads}).encode(), covers_count=3)
    assert (await report_of(stream, lease)).ignored_period == is_ignored


# Reconnect


@pytest.mark.parametrize("ending", ["redirect", "end"])
async def test_a_handler_keeps_running_through_a_reconnect(worker, node, stream, ending):
    lease = await running(worker, stream, "obey")
    if ending == "redirect":
        stream.send(redirect=worker_pb2.Redirect(leader_id=node.id, leader_address=node.address))
    else:
        stream.end()
    second = await welcomed(node, kept=kept(lease))
    before, after = await stream.frame("hello"), await second.frame("hello")
    assert (after.instance_id, after.incarnation) == (before.instance_id, "first")
    assert list(after.held) == [lease]
    await second.credit(SLOTS - 1, 0)
    assert (await second.frame("heartbeat")).seq == 1
    worker.finish(lease)
    assert (await report_of(second, lease)).result == FINISHED
    assert (worker.call_count(lease), worker.stops) == (1, [])


async def test_a_report_is_sent_on_each_stream_until_it_is_acknowledged(worker, node, stream):
    lease = await running(worker, stream, "echo")
    await report_of(stream, lease)
    for _ in range(2):
        stream.end()
        stream = await welcomed(node, kept=kept(lease))
        assert list((await stream.frame("hello")).held) == [lease]
        assert (await report_of(stream, lease)).result == b"{}"
        assert (await stream.frame("completions")).seq == 1
    assert worker.call_count(lease) == 1


async def test_a_worker_takes_no_more_leases_than_a_hello_can_list(worker, node):
    worker.start(node, slots=10_000)
    stream = await welcomed(node)
    await report_of(stream, assign(stream, "echo"))
    await next_heartbeat(stream)
    assert stream.credits()[-1].slots < 10_000


@pytest.mark.parametrize("is_kept", [True, False])
async def test_the_next_leader_decides_about_an_unstarted_lease(worker, node, manual, is_kept):
    lease = assign(manual, "obey")
    await manual.credit(SLOTS - 1, 1)
    manual.end()
    verdict = {"kept": kept(lease)} if is_kept else {"lost": [lease]}
    second = await welcomed(node, acknowledges=False, **verdict)
    assert list((await second.frame("hello")).held) == [lease]
    await second.credit(SLOTS - is_kept, 0)
    if is_kept:
        await worker.started(lease)
    assert worker.call_count(lease) == is_kept


async def test_the_next_leader_can_end_a_running_lease(worker, node, stream):
    lease = await running(worker, stream, "obey")
    stream.end()
    second = await welcomed(node, lost=[lease])
    await worker.stopped(lease)
    await second.credit(SLOTS, 0)


async def test_a_started_attempt_is_never_left_out_silently(worker, node, stream):
    """The next leader would release it without counting the attempt."""
    lease = await running(worker, stream, "linger")
    acknowledge_heartbeat(stream, lost=[lease])
    await worker.stopped(lease)
    stream.end()
    hello = await (await node.accept()).frame("hello")
    assert lease in hello.held or hello.forgotten_token >= lease.fencing_token


async def test_a_new_incarnation_gets_nothing_of_the_old_one(worker, node, stream):
    lingering = await running(worker, stream, "linger", token=41)
    await report_of(stream, assign(stream, "echo", OTHER, 42, seq=2))
    stream.end()
    second = await welcomed(node, incarnation="second")
    assert [each.fencing_token for each in (await second.frame("hello")).held] == [41, 42]
    await worker.stopped(lingering)
    worker.finish(lingering)
    await second.credit(SLOTS, 0)
    reused = assign(second, "fail", OTHER, 42)
    assert (await report_of(second, reused)).error.message == "broken"
    assert list(second.reports()) == [(OTHER, 42)]


# Drain


async def test_a_drain_takes_no_more_runs_and_waits_for_its_reports(worker, stream):
    lease = await running(worker, stream, "obey")
    worker.drain()
    assert not (await stream.frame("drain")).HasField("deadline")
    crossed = assign(stream, "echo", OTHER, seq=2)
    assert (await report_of(stream, crossed)).released
    await stream.credit(0, 2)
    stream.acknowledge(crossed)
    worker.finish(lease)
    assert (await report_of(stream, lease)).result == FINISHED
    await next_heartbeat(stream)
    assert worker.error is None
    stream.acknowledge(lease)
    assert await worker.ended() == ""
    assert (worker.call_count(crossed), worker.stops) == (0, [])


async def test_a_drain_releases_an_unconfirmed_lease(worker, manual):
    lease = assign(manual, "obey")
    await manual.credit(SLOTS - 1, 1)
    worker.drain()
    assert (await report_of(manual, lease)).released
    assert worker.calls == []


async def test_the_leaders_drains_are_answered_and_the_earliest_deadline_holds(worker, stream):
    lease = await running(worker, stream, "obey")
    for count, seconds in enumerate((3_600, 7_200, 0)):
        stream.send(drain=worker_pb2.Drain(reason="update", deadline=Duration(seconds=seconds)))
        await stream.until(lambda count=count: len(stream.of_kind("drain")) > count)
    answers = stream.of_kind("drain")
    assert [0 < each.deadline.ToSeconds() <= 3_600 for each in answers] == [True, True, False]
    assert answers[-1].HasField("deadline")
    assert await error_of(stream, lease) == ("draining", True)
    stream.acknowledge(lease)
    assert await worker.ended() == ""


async def test_a_drain_is_repeated_to_the_next_leader(worker, node, stream):
    lease = await running(worker, stream, "obey")
    worker.drain()
    await stream.frame("drain")
    stream.end()
    second = await welcomed(node, kept=kept(lease))
    await second.frame("drain")
    await second.frame("heartbeat")
    assert not any(each.slots for each in second.credits())


@pytest.mark.slow
async def test_a_lease_that_ends_in_a_drain_is_reported_as_draining(worker, manual):
    lease = assign(manual, "obey", lease_seconds=2)
    acknowledge_heartbeat(manual, seq=(await heartbeat_with(manual, lease)).seq)
    await worker.started(lease)
    worker.drain()
    assert await error_of(manual, lease) == ("draining", True)


async def test_a_draining_worker_lists_an_attempt_that_timed_out(worker, stream):
    """Otherwise the expiry of its lease would count as the drain's doing."""
    lease = await running(worker, stream, "linger", timeout_seconds=0.2)
    worker.drain()

    def listed():
        return [each for beat in stream.of_kind("heartbeat") for each in beat.stopping]

    stopping = (await stream.until(listed))[0]
    assert (name_of(stopping.lease), stopping.interrupted) == (name_of(lease), False)


async def test_a_worker_without_a_node_drains_at_once(worker, node, stream):
    await node.stop()
    worker.drain()
    assert await worker.ended() == ""


# The upstream run


def upstream_with(last_page):
    """Answers for an upstream run with the part `a` on its first page. Its first call fails."""

    def outcome(name, result):
        return {"run": f"default/up/1{name}", "state": "RUN_STATE_SUCCEEDED", "result": result}

    async def answer(request, context):
        assert (request.run, request.fencing_token) == (RUN, 9)
        if not tried:
            tried.append(request)
            await refuse(context, grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
        if request.page_token == "next":
            if last_page is None:
                await refuse(context, grpc.StatusCode.FAILED_PRECONDITION, "UPSTREAM_UNAVAILABLE")
            return run_pb2.GetUpstreamResponse(outcomes=[outcome("@b", b"4") | last_page])
        if request.WhichOneof("parts"):
            token = "" if request.part else "next"
            return run_pb2.GetUpstreamResponse(
                outcomes=[outcome("@a", b"3")], next_page_token=token
            )
        return run_pb2.GetUpstreamResponse(
            outcomes=[outcome("", b"")], payload=b'{"x": 1, "y": 1}', params='{"y": 2}'
        )

    tried = []
    return answer


async def test_a_follower_reads_every_page_and_repeats_a_call_that_found_no_leader(node, stream):
    node.answer = upstream_with({})
    report = await report_of(stream, assign(stream, "total"))
    assert json.loads(report.result) == ["SUCCEEDED", {"x": 1, "y": 2}, ["a", "b"], 7, 3]


@pytest.mark.parametrize(
    "last_page", [None, {"state": "RUN_STATE_FAILED"}, {"result": b"", "result_error": "too large"}]
)
async def test_a_missing_part_or_result_fails_the_follower(node, stream, last_page):
    node.answer = upstream_with(last_page)
    assert await error_of(stream, assign(stream, "total")) == ("ResultUnavailable", True)


# Parked sessions

python_only = pytest.mark.parametrize("worker", ["python"], indirect=True)


async def eventually(condition, what):
    await until(condition, what, within_s=PATIENCE)


def plan(*nodes):
    voters = {each.id: each.address for each in nodes}
    return worker_pb2.Pace(interval=Duration(nanos=200_000_000), standbys={"voters": voters})


async def standing_by(worker, node):
    """Returns the first session, once the worker has a standby on the same node."""
    worker.start(node)
    stream = await welcomed(node)
    stream.pace = plan(node)
    await eventually(lambda: node.standbys, "a standby")
    return stream


async def called(node, term, **welcome):
    """Calls the worker, and returns the session that it opens."""
    node.standbys[-1].call(term)
    stream = await welcomed(node, term=term, pace=plan(node), **welcome)
    stream.pace = plan(node)
    return stream


@python_only
async def test_a_call_is_answered_on_the_standby_with_the_held_leases(worker, node):
    lease = await running(worker, await standing_by(worker, node), "obey")
    stream = await called(node, 2, kept=kept(lease))
    assert node.standbys[0].sessions == [stream]
    assert list(map(name_of, (await stream.frame("hello")).held)) == [name_of(lease)]
    worker.finish(lease)
    assert (await report_of(stream, lease)).result == FINISHED


@python_only
async def test_the_end_of_a_session_is_answered_and_the_standby_is_used_again(worker, node):
    await standing_by(worker, node)
    (standby,) = node.standbys
    first = await called(node, 2)
    await first.credit(SLOTS, 0)
    await next_heartbeat(first)
    first.send(redirect={"term": 3})
    first.end()
    await eventually(lambda: standby.leave_count, "the worker's Leave")
    standby.call(3)
    await eventually(lambda: len(standby.sessions) > 1, "a second session on the standby")
    assert standby.sessions[1].frames[0].HasField("hello")


@python_only
async def test_a_standby_that_is_no_longer_wanted_ends_after_its_session(worker, node):
    await standing_by(worker, node)
    (standby,) = node.standbys
    stream = await called(node, 2)
    stream.pace = None
    await next_heartbeat(stream)
    assert (await report_of(stream, assign(stream, "echo"))).HasField("result")
    stream.end()
    await eventually(lambda: not standby.is_open, "the end of the standby")


@python_only
async def test_a_drained_worker_leaves_its_session_and_ends(worker, node):
    await standing_by(worker, node)
    stream = await called(node, 2)
    await stream.credit(SLOTS, 0)
    worker.drain()
    assert await worker.ended() == ""
    assert stream.of_kind("drain")
