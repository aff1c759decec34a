"""A part of a node that raises when it is told of an entry: the node goes on."""

import asyncio
import logging
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.support.api import config, create, running, until
from tocsin.v1 import job_pb2
from tocsin_node.core.snapshot import capture
from tocsin_node.replica import Changes, Replica, _KeyUnion
from tocsin_node.service._pages import SortedNames
from tocsin_node.service.jobs import reads as api_jobs


class Part:
    """Keeps the names of jobs; raises as often as it is told to."""

    def __init__(self, *, raises: int) -> None:
        self.raises = raises
        self.jobs: set[str] = set()

    def listen(self, changes: Changes) -> None:
        if self.raises:
            self.raises -= 1
            raise RuntimeError("a bug")
        self.jobs.update(changes.jobs)


async def test_one_that_raises_once_is_told_all_anew(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It stopped the node, and named an entry that had no part in it."""
    async with running(config(tmp_path)) as cluster:
        replica = cluster.servers["n1"].group.replica
        await create(cluster.stubs["n1"], "before")
        part, other = Part(raises=1), Part(raises=0)
        replica.subscribe(part.listen)
        replica.subscribe(other.listen)
        with caplog.at_level(logging.ERROR):
            await create(cluster.stubs["n1"], "then")
            await until(lambda: part.jobs == {"default/before", "default/then"})
        assert other.jobs == {"default/then"}
        assert replica.listener_errors == 1
        assert not replica.failing
        (record,) = [each for each in caplog.records if each.name == "tocsin_node.replica"]
        assert "Part failed at entry" in record.getMessage()


async def test_one_that_goes_on_raising_makes_the_node_unfit(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(config(tmp_path)) as cluster:
        server = cluster.servers["n1"]
        assert not server.group.fitness.unfit()
        server.group.replica.subscribe(Part(raises=1_000).listen)
        await create(cluster.stubs["n1"], "one")
        await until(lambda: server.group.replica.failing)
        await create(cluster.stubs["n1"], "two")
        assert await create(cluster.stubs["n1"], "three")
        (reason,) = server.group.fitness.unfit()
        assert reason.startswith("its Part failed at entry")


async def test_after_a_snapshot_all_are_told_of_what_is_there_and_what_is_gone(
    tmp_path: Path,
) -> None:
    async with running(config(tmp_path)) as cluster:
        await create(cluster.stubs["n1"], "kept")
        chunks = list(capture(cluster.servers["n1"].group.replica.state).chunks())
        await create(cluster.stubs["n1"], "gone")
        replica = Replica(cluster.servers["n1"].config, cluster.servers["n1"].group.replica.clock)
        replica.state = cluster.servers["n1"].group.replica.state
        part = Part(raises=0)
        replica.subscribe(part.listen)
        replica.restore(iter(chunks))()
        assert part.jobs == {"default/kept", "default/gone"}
        assert list(replica.state.jobs) == ["default/kept"]


async def test_jobs_that_a_snapshot_brings_are_listed_and_not_gone_through_on_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower put a million names in order one by one, and did nothing else meanwhile."""
    gone_through: Counter[int] = Counter()  # names, by thread

    def noted(names: Iterable[str]) -> Iterator[str]:
        for name in names:
            gone_through[threading.get_ident()] += 1
            yield name

    class Noted(SortedNames):
        def __init__(self, names: Iterable[str] = ()) -> None:
            super().__init__(noted(names))

    go_through = _KeyUnion.__iter__
    monkeypatch.setattr(api_jobs, "SortedNames", Noted)
    monkeypatch.setattr(_KeyUnion, "__iter__", lambda self: noted(go_through(self)))
    async with running(config(tmp_path)) as cluster:
        stubs, replica = cluster.stubs["n1"], cluster.servers["n1"].group.replica
        names = [f"default/job-{number:04}" for number in range(1_000)]
        jobs = [job_pb2.Job(name=name, handler="noop") for name in names]
        await stubs.jobs.ApplyJobs(job_pb2.ApplyJobsRequest(request_id="all", jobs=jobs))
        chunks = list(capture(replica.state).chunks())
        await create(stubs, "after")
        gone_through.clear()
        use = await asyncio.to_thread(replica.restore, iter(chunks))
        use()
        assert gone_through.pop(threading.get_ident(), 0) < len(names)
        assert sum(gone_through.values()) == len(names), "they are put in order elsewhere"
        listed = await stubs.jobs.ListJobs(job_pb2.ListJobsRequest(page_size=1_000, stale_ok=True))
        assert [job.name for job in listed.jobs] == names
