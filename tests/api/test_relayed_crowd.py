"""A follower opens only a few relayed sessions at once, so that the leader can answer in time."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.support.access import Session, greeting, teams_on_three  # noqa: F401
from tests.support.api import until
from tests.support.leader import virtual
from tocsin_node.api import relay
from tocsin_node.api.metadata import RELAY_KEY
from tocsin_node.service.terms import TermWatch


@pytest.fixture(autouse=True)
def two_at_once(monkeypatch):
    monkeypatch.setattr(relay, "OPENING_MAX", 2)
    monkeypatch.setattr(relay, "REQUEUE_S", 0.01)


async def test_a_crowd_waits_at_the_follower_but_a_lease_holder_passes(teams_on_three, monkeypatch):  # noqa: F811
    teams, accepts, arrived = teams_on_three, asyncio.Event(), []
    follower = next(each for each in teams.cluster.servers if each != teams.leader)
    user, intercept = teams.holder(None, follower), teams.server.interceptor.intercept_service

    async def slowly(continuation, details):
        if details.method.endswith("/Session"):
            arrived.append(details)
            await accepts.wait()
        return await intercept(continuation, details)

    async def dial(name, **hello):
        session = Session(user.open("Session", metadata=((RELAY_KEY, "1"),)))
        await session.send(hello=greeting("red", instance_id=name, **hello))
        return session

    await teams.replicated()
    monkeypatch.setattr(teams.server.interceptor, "intercept_service", slowly)
    impatient = [await dial(f"impatient-{n}") for n in range(2)]
    await until(lambda: len(arrived) == 2)
    crowd = [await dial(f"idle-{n}") for n in range(8)]
    await until(lambda: teams.cluster.servers[follower].relay.count == 10)
    holder = await dial("holder", held=[{"run": "red/job/manual-a", "fencing_token": 1}])
    await until(lambda: len(arrived) >= 3)
    assert len(arrived) == 3

    for each in impatient:
        each.stream.cancel()
    await until(lambda: len(arrived) == 5)
    accepts.set()
    for each in (holder, *crowd):
        assert (await each.next("welcome")).node_id == teams.leader


@virtual
async def test_a_new_term_ends_a_crowd_of_streams_gradually():
    leadership = SimpleNamespace(term=1, leader_id="n1")
    terms = TermWatch(leadership)

    async def end_time():
        with pytest.raises(TimeoutError):
            async with terms.until_change():
                await asyncio.Event().wait()
        return asyncio.get_running_loop().time()

    streams = asyncio.gather(*(end_time() for _ in range(550)))
    await asyncio.sleep(1)
    leadership.term = 2
    times = await streams

    assert (times[49] - times[0], times[-1] - times[0]) == pytest.approx((0, 1), abs=0.01)
