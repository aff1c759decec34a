"""A handler starts only after the leader has confirmed that its attempt counts."""

import asyncio

from tocsin import Context, Worker
from tocsin.v1 import worker_pb2

RUN = "default/report/20261129T070000Z"


async def assigned(kit, *, lease_seconds=30.0, **welcome):
    """A worker with an assignment from a leader that answers nothing by itself."""
    node = await kit.node()
    worker, started = Worker([node.address], slots=2), []
    ahead, boottime = [0.0], worker._clock
    worker._clock = lambda: boottime() + ahead[0]

    @worker.handler
    async def work(ctx: Context) -> None:
        started.append(ctx)
        await asyncio.Event().wait()

    kit.serve(worker)
    stream = await node.accept()
    stream.acknowledges = False
    stream.welcome(**welcome)
    stream.assign(kit.item(RUN, 9, lease_seconds=lease_seconds))
    await stream.credit(1, 1)
    return node, stream, started, ahead


async def naming(stream):
    return (await stream.until(lambda: [b for b in stream.of_kind("heartbeat") if b.items]))[0]


async def test_a_confirmation_starts_the_handler_with_its_whole_lease(kit) -> None:
    _, stream, started, ahead = await assigned(kit)
    stream.send(confirmed=worker_pb2.Confirmed(fencing_tokens=[8]))
    await naming(stream)
    assert not started
    stream.send(confirmed=worker_pb2.Confirmed(fencing_tokens=[9]))
    await kit.until(lambda: started)
    ahead[0] = 10  # as if the handler had kept the GIL
    assert started[0].stopped is None
    ahead[0] = 29
    assert started[0].stopped is not None


async def test_a_confirmation_from_a_leader_that_may_be_deposed_starts_nothing(kit) -> None:
    _, stream, started, ahead = await assigned(kit)
    ahead[0] = 15  # without an acknowledged heartbeat
    stream.send(confirmed=worker_pb2.Confirmed(fencing_tokens=[9]))
    beat = await naming(stream)
    await stream.until(lambda: stream.of_kind("heartbeat")[-1].seq > beat.seq)
    assert not started


async def test_an_assignment_that_is_never_confirmed_is_released_unstarted(kit) -> None:
    _, stream, started, _ = await assigned(kit, lease_seconds=1)
    assert (await stream.report(RUN, 9)).released
    assert not started


async def test_a_worker_reports_the_newest_token_that_it_started_and_forgot(kit) -> None:
    node, first, started, _ = await assigned(kit)
    first.send(confirmed=worker_pb2.Confirmed(fencing_tokens=[9]))
    await kit.until(lambda: started)
    lost = worker_pb2.Lease(run=RUN, fencing_token=9)
    first.send(heartbeat_ack=worker_pb2.HeartbeatAck(lost=[lost]))
    await first.credit(2, 1)
    first.end()
    hello = await (await node.accept()).frame("hello")
    assert (list(hello.held), hello.forgotten_token) == ([], 9)


async def test_a_confirmed_lease_is_renewed_by_the_regular_heartbeats(kit) -> None:
    _, stream, started, ahead = await assigned(kit)
    stream.send(confirmed=worker_pb2.Confirmed(fencing_tokens=[9]))
    await kit.until(lambda: started)
    before = len(stream.of_kind("heartbeat"))
    ahead[0] = 20
    await stream.until(lambda: len(stream.of_kind("heartbeat")) > before + 1)
    assert [item.lease.run for item in stream.of_kind("heartbeat")[-1].items] == [RUN]
