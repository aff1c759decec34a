"""A Park stream is a standby that carries the worker's sessions."""

# ruff: noqa: F811

import gc
import weakref
from unittest import mock

import grpc
import pytest

from tests.api.test_standbys import dispatcher, ready_run  # noqa: F401
from tests.support.access import Session, end_of, greeting, teams, teams_on_three  # noqa: F401
from tests.support.api import DEADLINE_S, until
from tocsin.access import AccessPolicy, Principal
from tocsin.v1 import worker_pb2
from tocsin_node.service.access.streams import OpenStreams
from tocsin_node.service.workers import stream
from tocsin_node.service.workers._parked import ParkedStream


@pytest.fixture(autouse=True)
def patient_leader(monkeypatch):
    """These workers send no heartbeats, and a busy machine can pause a test for seconds."""
    monkeypatch.setattr(stream, "QUIET_PULSES_MAX", 10**6)
    monkeypatch.setattr(stream, "SILENT_PULSES_MAX", 10**6)
    monkeypatch.setattr(stream, "HELLO_WITHIN_S", DEADLINE_S)


class Parked(Session):
    """The worker's end of a Park stream. The methods of `Session` use its current session."""

    @classmethod
    async def open(cls, user, queue="red", **hello):
        parked = cls(user.open("Park", timeout=3 * DEADLINE_S))
        await parked.write(standby={"hello": greeting(queue, **hello)})
        assert (await parked.outer("standby")).node_id
        return parked

    async def write(self, **frame):
        await self.stream.write(worker_pb2.ParkRequest(**frame))

    async def outer(self, kind):
        while not (frame := await self.stream.read()).HasField(kind):
            pass
        return getattr(frame, kind)

    async def send(self, **frame):
        await self.write(session=frame)

    async def next(self, kind):
        while not (frame := await self.outer("session")).HasField(kind):
            pass
        return getattr(frame, kind)

    async def greet(self, **hello):
        await self.send(hello=greeting("red", **hello))
        return await self.next("welcome")

    async def work(self, **hello):
        await self.greet(**hello)
        await self.send(credit={"slots": 10})

    async def leave(self):
        await self.write(leave={})
        await self.outer("leave")


def leases_of(teams):
    return teams.server.group.replica.state.leases


async def test_a_called_worker_gets_its_run_on_the_same_stream_after_its_credit(teams, dispatcher):
    parked = await Parked.open(teams.root)
    run = await ready_run(teams.root, "red")
    assert (await parked.outer("standby")).call_term == teams.server.group.engine.term
    await parked.greet()
    await parked.send(heartbeat={"seq": 1})
    await parked.next("heartbeat_ack")
    assert not leases_of(teams)

    await parked.send(credit={"slots": 1})
    lease = await parked.lease()
    outcome = await parked.report(seq=1, items=[{"lease": lease, "result": b""}])
    assert (lease.run, outcome) == (run, worker_pb2.COMPLETION_OUTCOME_APPLIED)
    assert len(dispatcher.standbys) == 1


@pytest.mark.parametrize("kind", ["credit", "heartbeat"])
async def test_a_parked_stream_takes_no_credit_and_renews_no_lease(teams, dispatcher, kind):
    parked = await Parked.open(teams.root)
    await parked.send(**{kind: {}})
    assert await end_of(parked.stream) == "FIELD_INVALID"


async def test_the_first_frame_must_open_the_standby(teams):
    error = await teams.root.error("Park", session={"hello": greeting("red")})
    assert error.reason == "FIELD_INVALID"


async def test_a_session_that_was_left_takes_its_credit_with_it(teams, dispatcher):
    parked = await Parked.open(teams.root)
    await parked.work(reads_pace=True)
    await parked.leave()
    assert not any(each.room() and not each.resting for each in dispatcher.sessions)


async def test_leases_are_reconciled_as_on_a_new_stream(teams, dispatcher):
    parked = await Parked.open(teams.root)
    await parked.work()
    await ready_run(teams.root, "red")
    kept = await parked.lease()
    await teams.root.create("red/other")
    omitted = await teams.root.trigger("red/other")
    await parked.lease()
    await parked.leave()

    gone = worker_pb2.Lease(run="red/job/manual-gone", fencing_token=1)
    welcome = await parked.greet(held=[kept, gone])
    assert ([each.lease for each in welcome.kept], list(welcome.lost)) == ([kept], [gone])
    await parked.send(credit={"slots": 0})
    await until(lambda: omitted not in leases_of(teams))
    assert kept.run in leases_of(teams)


async def test_frames_that_cross_the_end_of_a_session_are_discarded(teams, dispatcher):
    parked = await Parked.open(teams.root)
    await parked.greet()
    (session,) = dispatcher.sessions
    session.stream.redirect()
    await parked.outer("leave")
    await ready_run(teams.root, "red")
    for _ in range(3):
        await parked.send(credit={"slots": 1})
    await parked.write(leave={})

    await parked.greet()
    await parked.send(heartbeat={"seq": 1})
    await parked.next("heartbeat_ack")
    assert not leases_of(teams)


async def test_a_follower_redirects_a_hello_and_keeps_the_standby(teams_on_three):
    teams = teams_on_three
    follower = (await teams.cluster.followers())[0]
    parked = await Parked.open(teams.holder(None, follower))
    for _ in range(2):
        await parked.send(hello=greeting("red"))
        await parked.next("redirect")
        await parked.leave()
    assert len(teams.cluster.servers[follower].group.dispatcher.standbys) == 1


@pytest.mark.parametrize("change", ["revoked", "narrowed"])
async def test_a_hello_is_checked_against_the_current_access(teams, dispatcher, change):
    """The node ends such streams by itself, but a Hello can arrive before it has."""
    issued = await teams.admin.create_token("reds", ["worker:red"])
    parked = await Parked.open(teams.holder(issued.secret))
    await ready_run(teams.root, "red")
    with mock.patch.object(OpenStreams, "check"):
        if change == "revoked":
            await teams.admin.revoke_token(issued.token.id)
        else:
            await teams.admin.apply_access(AccessPolicy([Principal("reds", ["worker:blue"])]))
        await parked.send(hello=greeting("red"))
        with pytest.raises(grpc.aio.AioRpcError, match="token or roles changed"):
            await parked.outer("session")
    assert not leases_of(teams)


async def test_a_hello_needs_the_role_for_its_own_queues(teams, dispatcher):
    parked = await Parked.open(await teams.user("worker:red"))
    await parked.send(hello=greeting("blue"))
    assert await end_of(parked.stream) == "PERMISSION_DENIED"


async def test_revoking_a_token_ends_the_session_on_its_standby(teams, dispatcher):
    red = await teams.user("worker:red")
    parked = await Parked.open(red)
    await parked.work()
    await teams.admin.revoke_token(red.token_id)
    assert await end_of(parked.stream) == "ACCESS_CHANGED"
    assert len(dispatcher.standbys) == len(dispatcher.sessions) == 0


async def test_a_standby_that_must_make_room_outlasts_its_session(teams, dispatcher):
    idle = await Parked.open(teams.root, instance_id="idle")
    parked = await Parked.open(teams.root)
    await parked.work()
    teams.server.standbys.fit(-2)
    assert await idle.stream.read() is grpc.aio.EOF
    await ready_run(teams.root, "red")
    await parked.lease()
    await parked.leave()
    assert await parked.stream.read() is grpc.aio.EOF


async def test_an_ended_stream_needs_no_garbage_collection(teams, dispatcher, monkeypatch):
    streams = weakref.WeakSet()

    def run(parked, real=ParkedStream.run):
        streams.add(parked)
        return real(parked)

    monkeypatch.setattr(ParkedStream, "run", run)
    gc.disable()  # A leader rarely collects.
    try:
        parked = await Parked.open(teams.root)
        await parked.work()
        await parked.leave()
        await parked.work()
        await parked.stream.done_writing()
        await until(lambda: not streams)
    finally:
        gc.enable()
