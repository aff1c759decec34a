"""A backlog is written in large, bounded batches, which reach their process in small steps."""

import asyncio
import os
from itertools import pairwise
from types import SimpleNamespace

import pytest

from tests.support import api
from tests.support.async_waiting import until
from tocsin import AsyncClient, Job
from tocsin_node.archive import archive, feed, processes, writing
from tocsin_node.archive.records import Batch, Unavailable

UNIT = 20_000
JOBS = 60
PAYLOAD = b'"' + b"x" * 5_000 + b'"'


@pytest.mark.parametrize("first", ["quick", "slow", "failed"])
async def test_a_backlog_is_written_in_larger_batches_unless_the_last_write_had_trouble(
    tmp_path, monkeypatch, first
):
    monkeypatch.setattr(archive, "BATCH_BYTES", UNIT)
    monkeypatch.setattr(feed, "BATCH_BYTES", UNIT)
    monkeypatch.setattr(archive, "RETRY_S", 0)
    monkeypatch.setattr(archive, "NICENESS", 0)
    monkeypatch.setattr(archive, "SLOW_WRITE_MS", 10**9)
    config = api.config(tmp_path, 1, more="archive: {enabled: true}\n")
    async with api.running(config) as cluster, AsyncClient(addresses(config)) as client:
        held = cluster.servers[await cluster.leader()].group.archive
        assert await held.flush(60)
        write, sizes, stored = held.write, [], asyncio.Event()

        async def noted(batch, file):
            if any(not each.source.is_imported for each in batch.definitions):
                await stored.wait()
                sizes.append(sum(len(each.record) for each in batch.definitions))
                is_first = len(sizes) == 1
                archive.SLOW_WRITE_MS = 0 if is_first and first == "slow" else 10**9
                if is_first and first == "failed":
                    raise Unavailable("a planned failure")
            return await write(batch, file)

        monkeypatch.setattr(held, "write", noted)
        for number in range(JOBS):
            await client.apply_job(Job(name=f"team/j{number}", handler="h", payload=PAYLOAD))
        stored.set()
        await until(lambda: not held.unwritten)

        assert (sizes[1] > 3 * UNIT) if first == "quick" else (sizes[1] <= UNIT)
        assert 3 * UNIT < max(sizes[1:]) <= max(sizes) <= 4 * UNIT
        assert (await held.query("SELECT count(*) FROM definitions", (), 60)).rows == [(JOBS,)]
        assert not (await held.coverage("team")).gaps


def addresses(config):
    return list(config.api_addresses().values())


def test_a_large_call_is_sent_while_it_is_pickled(tmp_path):
    """Each write to the socket lets the event loop's thread take the interpreter's lock."""
    sent = []

    class Probe:
        def __reduce__(self):
            sent.append(os.fstat(stream.fileno()).st_size)
            return bytes, ()

    records = [each for _ in range(8_000) for each in (os.urandom(1_000), Probe())]
    child = processes._Child(tmp_path, 0)
    with (tmp_path / "sent").open("wb") as stream:
        connection = SimpleNamespace(fileno=stream.fileno, recv=lambda: "answer")
        child._running = SimpleNamespace(poll=lambda: None), connection
        assert child.call(writing.write, Batch(runs=records)) == "answer"
    assert max(late - early for early, late in pairwise([0, *sent, 8_000_000])) < 512 * 1024
