"""Loops of single triggers use the stream, and none is lost or doubled when the leader changes.

Nodes, the worker and the producers are real processes. The handler's calls are the evidence.
"""

import os
import signal
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.cluster import PATIENCE_S
from tests.support.upgrades import make_leader, start_release, until_schema
from tocsin import Job, OverlapPolicy
from tocsin_node.core.command import SCHEMA
from tocsin_node.security.provision import secure_in_place

APP = str(Path(__file__).with_name("streaming_app.py"))
STEP = 25  # triggers of each producer between two faults
FEW_STREAMS = """
from tocsin_node.service.jobs import _trigger_streams
_trigger_streams.STREAMS_MAX = 2
"""


class Shop:
    """A worker, and producers that each trigger in a plain loop and wait for some results."""

    def __init__(self, cluster, client, producer_count):
        self.cluster, self.client = cluster, client
        self.producers = [f"web{number}" for number in range(producer_count)]
        self._scratch = cluster.scratch

    async def start(self):
        self.client.timeout = PATIENCE_S
        job = Job(name="note", handler="note", overlap_policy=OverlapPolicy.ALLOW)
        await self.client.apply_job(job)
        self._start("worker", "work")
        for name in self.producers:
            self._start(name, "produce", name)

    def _start(self, name, role, *arguments):
        self._scratch.environment[name] = {"TOCSIN_ENDPOINTS": str(self._scratch.config)}
        self._scratch.start(name, [APP, role, str(self._scratch.folder), *arguments])

    def lines(self, name):
        path = self._scratch.folder / name
        return path.read_text().splitlines() if path.exists() else []

    def streamed(self, producer):
        return self.lines(f"{producer}.routes").count("streamed")

    async def progress(self, *, streaming=None):
        """Waits until every producer has sent more, and `streaming` of them on the stream."""
        sent = {name: len(self.lines(f"{name}.sent")) for name in self.producers}
        streamed = {name: self.streamed(name) for name in self.producers}

        async def has_progressed():
            for name in ("worker", *self.producers):
                assert name not in self._scratch.dead(), self._scratch.tail(name)
            count = sum(self.streamed(name) >= streamed[name] + STEP for name in self.producers)
            return count >= (streaming or len(self.producers)) and all(
                len(self.lines(f"{name}.sent")) >= sent[name] + STEP for name in self.producers
            )

        await self.cluster.until("the producers continue", has_progressed)

    async def assert_each_ran_once(self):
        (self._scratch.folder / "stop").touch()
        for name in self.producers:
            assert self._scratch.processes[name].wait(PATIENCE_S) == 0, self._scratch.tail(name)

        async def is_idle():
            states = {run.state async for run in self.client.list_runs("default/note")}
            return all(state.is_final for state in states)

        await self.cluster.until("no run is left", is_idle)
        runs = defaultdict(set)
        calls = self.lines("calls")
        for order, run, _attempt in map(str.split, calls):
            runs[order].add(run)
        sent = [order for name in self.producers for order in self.lines(f"{name}.sent")]
        assert sorted(runs) == sorted(sent)
        assert [order for order in runs if len(runs[order]) > 1] == []
        assert len(set(calls)) == len(calls)  # Only a further attempt may call the handler again.


def start(cluster, *, released):
    cluster.scratch.credentials = secure_in_place(cluster.scratch.config)
    for node_id in cluster.scratch.node_ids:
        cluster.start_node(node_id, released=released)


@pytest.mark.parametrize("is_released", [False, True], ids=["current", "released"])
async def test_leaders_are_killed_and_frozen(mixed, is_released):
    start(mixed, released=is_released)
    async with mixed.client() as client:
        shop = Shop(mixed, client, 3)
        await shop.start()
        await shop.progress()

        mixed.scratch.kill(killed := await mixed.leader(client))
        await shop.progress()
        mixed.start_node(killed, released=is_released)
        await make_leader(mixed, client, killed)
        await shop.progress()

        mixed.scratch.signal(killed, signal.SIGSTOP)
        await shop.progress()
        mixed.scratch.signal(killed, signal.SIGCONT)  # It now reads triggers that were repeated.
        await shop.progress()
        await shop.assert_each_ran_once()


async def test_the_cluster_is_upgraded_node_by_node(mixed, release):
    start_release(mixed, release)
    async with mixed.client() as client:
        shop = Shop(mixed, client, 3)
        await shop.start()
        for node_id in mixed.scratch.node_ids:
            await make_leader(mixed, client, node_id)
            await shop.progress()
            mixed.start_node(node_id, released=False)
            await make_leader(mixed, client, node_id)
            await shop.progress()
        await until_schema(mixed, client, SCHEMA, mixed.scratch.node_ids)
        await shop.progress()
        await shop.assert_each_ran_once()


async def test_more_processes_trigger_than_a_node_has_streams(mixed, tmp_path):
    (folder := tmp_path / "few-streams").mkdir()
    (folder / "sitecustomize.py").write_text(FEW_STREAMS)
    paths = filter(None, [str(folder), os.environ.get("PYTHONPATH")])
    mixed.variables = {"PYTHONPATH": os.pathsep.join(paths)}
    start(mixed, released=False)
    async with mixed.client() as client:
        shop = Shop(mixed, client, 5)
        await shop.start()
        await shop.progress(streaming=2)
        refused = [name for name in shop.producers if not shop.streamed(name)]
        assert refused
        for name in refused:  # It does not ask again for each trigger.
            assert 1 <= len(shop.lines(f"{name}.routes")) < len(shop.lines(f"{name}.sent")) / 2

        mixed.scratch.kill(await mixed.leader(client))
        await shop.progress(streaming=2)
        await shop.assert_each_ran_once()
