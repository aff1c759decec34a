"""Listing a large fleet does not hold the event loop."""

import asyncio

import pytest

from tests.leader.test_drain import CALL
from tests.leader.test_event_loop import longest_turn_ms
from tests.support.leader import Node, freeze, virtual
from tocsin.v1 import worker_pb2
from tocsin_node.admission import RequestError
from tocsin_node.leader.dispatch.sessions import Sessions
from tocsin_node.runtime.slicing import SLICE_MS


@virtual
async def test_workers_are_listed_in_slices_and_by_queue(monkeypatch):
    async with Node() as node:
        workers = [node.worker(worker_id=f"w{n}", queues=[f"q{n % 20}"]) for n in range(40)]
        await asyncio.gather(*(worker.greet() for worker in workers))

        def listed(**fields):
            return node.service.ListWorkers(worker_pb2.ListWorkersRequest(**fields), CALL)

        info = Sessions.info
        monkeypatch.setattr(Sessions, "info", lambda *args: freeze(0.001) or info(*args))
        assert await longest_turn_ms(listed()) <= SLICE_MS + 1
        assert [each.worker_id for each in (await listed(queue="q3")).workers] == ["w23", "w3"]
        with pytest.raises(RequestError, match="queue"):
            await listed(queue="q" * 1_000)
