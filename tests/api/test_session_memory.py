"""A leader rarely collects old garbage, so an ended session must be freed without a collection."""

import gc
import weakref

import pytest

from tests.support.access import teams  # noqa: F401
from tests.support.api import until
from tocsin.v1 import worker_pb2
from tocsin_node.leader.dispatch import paces


@pytest.fixture
def no_collections():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collections")
@pytest.mark.parametrize("ending", ["cancelled", "closed", "refused", "expected back"])
async def test_an_ended_session_is_freed(teams, ending, monkeypatch):  # noqa: F811
    monkeypatch.setattr(paces, "UNPACED_MAX", 0)
    worker = await teams.root.work("red", reads_pace=ending == "expected back")
    [stream] = [weakref.ref(each.stream) for each in teams.server.group.dispatcher.sessions]
    requests = weakref.ref(stream()._requests)  # They hold gRPC's call, and so its connection.

    if ending == "closed":
        await worker.stream.done_writing()
    elif ending == "refused":
        await worker.stream.write(worker_pb2.SessionRequest())
    else:
        worker.stream.cancel()

    await until(lambda: requests() is None)
    if ending != "expected back":
        await until(lambda: stream() is None)
