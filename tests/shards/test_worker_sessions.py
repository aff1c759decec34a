"""One worker against scripted shards, so that each test decides the order of frames."""

import asyncio
import collections

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration

from tests.support import client as support
from tests.support.client import PATIENCE, item, kit
from tocsin import Worker
from tocsin.errors import NotAllowed
from tocsin.v1 import worker_pb2
from tocsin.worker._attempts import _drain
from tocsin.worker._link import _sharing
from tocsin.worker._link._flow_control import WINDOW_FIRST

__all__ = ["kit"]


class Shards:
    """One port that serves every shard, as a load balancer does."""

    def __init__(self, kit):
        self.kit = kit
        self.active = [0, 1]
        self.refusing = collections.Counter()  # by shard: how often it has refused
        self.streams = collections.defaultdict(asyncio.Queue)
        self.started = []
        self.stopped = []
        self.finish = collections.defaultdict(asyncio.Event)

    async def serve(self, requests, context):
        shard = int(dict(context.invocation_metadata()).get("tocsin-shard", 0))
        if shard in self.refusing:
            self.refusing[shard] += 1
            await support.refuse(context, grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED")
        stream = support.Stream()
        self.streams[shard].put_nowait(stream)
        async for frame in stream.serve(requests):
            yield frame

    async def start(self, **options):
        """Returns the streams of the active shards."""
        self.worker = Worker([(await self.kit.node()).address], **options)
        self.worker.add_handler("work", self._work)
        self.served = self.kit.serve(self.worker)
        return [await self.welcome(shard) for shard in self.active]

    async def _work(self, context):
        key = context.run, context.fencing_token
        self.started.append(key)
        try:
            if context.run.endswith("saves"):
                await context.save_checkpoint_async(b"half")
            await self.finish[key].wait()
        except asyncio.CancelledError:
            self.stopped.append(key)
            raise

    async def accept(self, shard):
        async with asyncio.timeout(PATIENCE):
            stream = await self.streams[shard].get()
        await stream.frame("hello")
        return stream

    async def welcome(self, shard, stream=None, **fields):
        stream = stream or await self.accept(shard)
        fields.setdefault("incarnation", f"of-{shard}")
        stream.welcome(shard=shard, shards=worker_pb2.Shards(active=self.active), **fields)
        await stream.frame("credit")
        return stream

    async def run(self, stream, run, token, seq=1):
        stream.assign(item(run, token), seq=seq)
        await self.kit.until(lambda: (run, token) in self.started)


@pytest.fixture
async def shards(kit, monkeypatch):
    shards = Shards(kit)

    async def session(self, requests, context):
        async for frame in shards.serve(requests, context):
            yield frame

    monkeypatch.setattr(support._Workers, "Session", session)
    return shards


def report_backlog(stream, ready=True):
    stream.send(backlog=worker_pb2.Backlog(ready=ready))


async def test_credit_moves_to_a_backlog_and_an_assignment_that_crosses_it_is_released(
    shards, monkeypatch
):
    monkeypatch.setattr(_sharing.Sharing, "_expire", lambda *_: None)
    home, other = await shards.start(slots=2)
    await home.credit(1, 0)
    await other.credit(1, 0)
    report_backlog(other)
    await home.credit(0, 0)
    await other.credit(2, 0)
    await shards.run(other, "b/job/1", 5)
    await shards.run(other, "b/job/2", 6, seq=2)
    home.assign(item("a/job/1", 5))
    report = await home.report("a/job/1", 5)
    assert report.released
    assert report.withdrawn
    assert len(shards.started) == 2


async def test_a_backlog_reported_while_the_first_shard_is_being_founded_still_counts(
    shards, monkeypatch
):
    monkeypatch.setattr(_sharing.Sharing, "_expire", lambda *_: None)
    shards.active = [0]
    (home,) = await shards.start(slots=2)
    report_backlog(home)
    shards.active = [0, 1]
    home.send(shards=worker_pb2.Shards(active=shards.active))
    await shards.welcome(1)
    assert shards.worker._session.home.share.backlog_since is not None


async def test_a_crossing_assignment_takes_a_slot_that_is_still_free(shards, monkeypatch):
    monkeypatch.setattr(_sharing.Sharing, "_expire", lambda *_: None)
    home, other = await shards.start(slots=1)
    report_backlog(other)
    await other.credit(1, 0)
    await shards.run(home, "a/job/1", 5)
    await other.credit(0, 0)


async def test_a_shard_that_never_confirms_its_assignment_does_not_keep_the_slot(shards):
    home, other = await shards.start(slots=1)
    home.acknowledges = False
    home.assign(item("a/job/1", 5, lease_seconds=3_600))
    await home.credit(0, 1)
    report_backlog(other)
    await other.credit(1, 0)
    await shards.run(other, "b/job/1", 9)
    home.send(heartbeat_ack=worker_pb2.HeartbeatAck(seq=home.of_kind("heartbeat")[-1].seq))
    assert (await home.report("a/job/1", 5)).withdrawn
    assert shards.started == [("b/job/1", 9)]


async def test_confirmations_reports_and_checkpoints_belong_to_their_shard(shards):
    home, other = await shards.start()
    home.acknowledges = other.acknowledges = False
    home.assign(item("a/job/1", 5))
    other.assign(item("b/job/saves", 5))
    for stream in home, other:
        await stream.until(lambda s=stream: any(c.seen_assign_seq for c in s.credits()))
    other.confirm(5)
    saved = await other.frame("checkpoints")
    assert shards.started == [("b/job/saves", 5)]
    acks = worker_pb2.CheckpointAcks(seq=saved.seq)
    acks.items.add(lease=saved.items[0].lease, outcome=worker_pb2.COMPLETION_OUTCOME_APPLIED)
    other.send(checkpoint_acks=acks)
    shards.finish["b/job/saves", 5].set()
    assert (await other.report("b/job/saves", 5)).HasField("result")
    assert not home.reports()
    assert not home.of_kind("checkpoints")


async def test_a_lost_session_affects_only_its_own_leases(shards):
    home, other = await shards.start()
    await shards.run(home, "a/job/1", 5)
    await shards.run(other, "b/job/1", 900)
    other.end()
    other = await shards.accept(1)
    hello = await other.frame("hello")
    assert ([lease.run for lease in hello.held], hello.incarnation) == (["b/job/1"], "of-1")
    await shards.welcome(1, other)
    await shards.kit.until(lambda: shards.stopped)
    home.end()
    home = await shards.accept(0)
    hello = await home.frame("hello")
    assert ([lease.run for lease in hello.held], hello.incarnation) == (["a/job/1"], "of-0")
    assert hello.forgotten_token == 0
    other.end()
    assert (await (await shards.accept(1)).frame("hello")).forgotten_token == 900
    assert shards.stopped == [("b/job/1", 900)]
    await shards.welcome(0, home)


async def test_a_run_that_another_shard_grants_after_a_move_stops_the_older_attempt(shards):
    home, other = await shards.start()
    await shards.run(home, "a/job/1", 5)
    await shards.run(other, "a/job/1", 70)
    await shards.kit.until(lambda: shards.stopped)
    shards.finish["a/job/1", 70].set()
    assert (await other.report("a/job/1", 70)).HasField("result")
    assert shards.stopped == [("a/job/1", 5)]


async def test_any_session_announces_added_and_removed_shards(shards):
    home, first = await shards.start(slots=3)
    home.end()
    home = await shards.accept(0)  # which does not answer
    shards.active = [0, 1, 2]
    first.send(shards=worker_pb2.Shards(active=shards.active))
    second = await shards.welcome(2)
    await shards.run(first, "b/job/1", 5)
    second.send(shards=worker_pb2.Shards(active=[0, 2], removed=[1]))
    await shards.kit.until(first.ended.is_set)
    await second.credit(3, 0)
    assert shards.stopped == [("b/job/1", 5)]
    assert shards.streams[1].empty()
    home.end()


async def test_a_shard_that_a_restored_home_does_not_know_is_given_up(shards):
    home, other = await shards.start()
    shards.active = []
    home.end()
    other.end()
    home = await shards.welcome(0, incarnation="restored")
    await shards.kit.until(lambda: list(shards.worker._session._sessions) == [0])
    await home.credit(8, 0)


async def test_a_drain_from_one_shard_drains_the_whole_worker(shards):
    home, other = await shards.start()
    await shards.run(home, "a/job/1", 5)
    other.send(drain=worker_pb2.Drain(reason="deploy"))
    for stream in home, other:
        assert (await stream.frame("drain")).reason == "deploy"
    await home.credit(0, 1)
    other.send(drain=worker_pb2.Drain(deadline=Duration()))
    report = await home.report("a/job/1", 5)
    assert report.error.kind == "draining"
    home.acknowledge(report.lease)
    await shards.served.finished()


async def test_the_drain_timeout_stops_the_attempts_of_every_shard(shards):
    home, other = await shards.start(drain_timeout="100ms")
    await shards.run(home, "a/job/1", 5)
    await shards.run(other, "b/job/1", 5)
    shards.worker.drain()
    for stream, run in (home, "a/job/1"), (other, "b/job/1"):
        assert (await stream.frame("drain")).HasField("deadline")
        report = await stream.report(run, 5)
        assert report.error.kind == "draining"
        stream.acknowledge(report.lease)
    await shards.served.finished()


async def test_max_runs_counts_the_runs_of_all_shards(shards):
    home, other = await shards.start(max_runs=2)
    await shards.run(home, "a/job/1", 5)
    await shards.run(other, "b/job/1", 5)
    for stream, run in (home, "a/job/1"), (other, "b/job/1"):
        await stream.frame("drain")
        shards.finish[run, 5].set()
        stream.acknowledge((await stream.report(run, 5)).lease)
    await shards.served.finished()


async def test_a_drained_worker_does_not_wait_for_a_shard_that_is_down(shards, monkeypatch):
    monkeypatch.setattr(_drain, "REPORT_WITHIN", 3_600)
    monkeypatch.setattr("tocsin.worker._link._dial_policy.FIRST_FRAME_WITHIN", 3_600)
    _, other = await shards.start()
    other.end()
    await shards.accept(1)
    shards.worker.drain()
    await shards.served.finished()


async def test_only_a_refusal_by_home_ends_the_worker(shards, caplog):
    home, other = await shards.start()
    shards.refusing[1] = 0
    other.end()
    await shards.kit.until(lambda: "shard 1 rejects this worker" in caplog.text)
    await home.credit(8, 0)
    shards.refusing[0] = 0
    home.end()
    with pytest.raises(NotAllowed):
        await shards.served.finished()


async def test_all_shards_together_get_one_window_of_credit(shards):
    home, other = await shards.start(slots=10 * WINDOW_FIRST)
    await home.credit(WINDOW_FIRST // 2, 0)
    await other.credit(WINDOW_FIRST // 2, 0)
