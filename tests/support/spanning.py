"""Helpers for tests of the calls that span shards."""

import asyncio
import contextlib

from tests.support.access import User
from tests.support.api import DEADLINE_S, until
from tests.support.shards import sharded
from tocsin_node.core.movement import Step

PARTIAL = (("tocsin-allow-partial", "1"),)
AWARE = (("tocsin-shard-aware", "1"),)
# Neighbours in the order of names are on different shards.
PLACES = {"a": 1, "a-b": 0, "b": 2, "c": 1, "d": 0}


def user(cluster, shard=0, node="n1"):
    return User(cluster.stubs(shard, node).channel)


@contextlib.asynccontextmanager
async def spread(folder, **options):
    """Three shards with the namespaces of PLACES."""
    async with sharded(folder, shards=3, **options) as cluster:
        for namespace, shard in PLACES.items():
            await cluster.place(namespace, shard)
        yield cluster


def job(name, **fields):
    return {"name": name, "handler": "h", **fields}


async def fill(caller, namespaces=PLACES, jobs=3, **fields):
    """Creates jobs with one run each. Returns the names of both."""
    names = [f"{namespace}/j{number}" for number in range(jobs) for namespace in namespaces]
    applied = await caller.call("ApplyJobs", jobs=[job(name, **fields) for name in names])
    assert all(result.created for result in applied.results), applied
    triggered = await caller.call("TriggerJobs", triggers=[{"name": name} for name in names])
    return names, [result.run.name for result in triggered.results]


async def pages(caller, method, field, token="", **request):
    found = []
    while True:
        response = await caller.call(method, page_token=token, **request)
        found.append(list(getattr(response, field)))
        if not (token := response.next_page_token):
            return found


async def names(caller, method, field, **request):
    return [row.name for page in await pages(caller, method, field, **request) for row in page]


async def move(cluster, namespace, target):
    """Returns once the source has deleted its copy."""
    home = await cluster.state()
    await user(cluster).call("MoveNamespaces", namespaces=[namespace], target=target)
    await until(lambda: home.moves.unfinished() is None)
    source = await cluster.state(next(reversed(home.moves.history.values())).source)
    await until(lambda: source.moves.departure.step is Step.ENDED)
    assert (await cluster.state(target)).sharding.owns(namespace)


class Watch:
    """Reads a raw watch, and keeps its revision as a released client does."""

    def __init__(self, caller, revision=0, **request):
        self.call = caller.open("WatchRuns", from_revision=revision, **request)
        self.revision, self.runs, self.caught_up = revision, {}, False

    async def until(self, condition):
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                frame = await self.call.read()
                assert frame.revision >= self.revision or not self.caught_up
                self.revision = max(self.revision, frame.revision)
                self.caught_up |= frame.caught_up
                self.runs |= {run.name: run for run in frame.runs}
        return self

    async def catch_up(self):
        return await self.until(lambda: self.caught_up)
