"""A batch of many teams' jobs takes few commands, and is still recorded for each namespace."""

from tests.support.shards import sharded
from tocsin import Job
from tocsin.shards import MoveState
from tocsin.v1 import job_pb2
from tocsin_node.admission import RequestError
from tocsin_node.core import command as c
from tocsin_node.shards.routing import placing
from tocsin_node.shards.spanning import batches, unsplit

TEAMS = [f"team{n}" for n in range(20)]
JOBS = [Job(name=f"{team}/job{n}", handler="h") for n in range(3) for team in TEAMS]


async def place_teams(cluster):
    for team in TEAMS:
        await cluster.place(team, 1)


async def test_they_share_a_command_and_a_repeat_changes_nothing(tmp_path, monkeypatch):
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await place_teams(cluster)
        replica, proposed = (await cluster.leader(1)).group.replica, []
        execute = replica.execute_many
        monkeypatch.setattr(
            replica,
            "execute_many",
            lambda batch, **k: proposed.extend(batch) or execute(batch, **k),
        )
        results = await client.apply_jobs(JOBS, request_id="first")
        assert [(each.name, each.created) for each in results] == [(j.name, True) for j in JOBS]
        assert sum(isinstance(each, c.CreateJobs | c.ApplyJobs) for each in proposed) == 1
        for job in JOBS:
            await client.delete_job(job.name)
        assert await client.apply_jobs(JOBS, request_id="first") == results
        ended = await client.wait_for_move(await client.move_namespaces(TEAMS[:3], to=0))
        assert ended.state is MoveState.DONE
        assert await client.apply_jobs(JOBS, request_id="first") == results
        assert [job async for job in client.list_jobs()] == []


async def test_a_limit_rejects_only_the_jobs_beyond_it(tmp_path):
    limits = "limits: {jobs_per_namespace: 3}"
    async with sharded(tmp_path, 2, more=limits) as cluster, cluster.client() as client:
        await place_teams(cluster)
        results = await client.apply_jobs([*JOBS, Job(name="team3/more", handler="h")], check=False)
        assert [each.name for each in results if not each.ok] == ["team3/more"]
        assert len((await cluster.state(1)).jobs) == len(JOBS)


async def test_a_lost_hand_over_of_many_namespaces_is_repeated_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(placing, "LOAD_TIMEOUT_S", 30)
    async with sharded(tmp_path, 2) as cluster, cluster.client(timeout=60) as client:
        peers, sizes = (await cluster.leader(0)).shards.peers, []
        call = peers.call

        async def lose_first(shard, procedure, request, **options):
            if procedure is placing.ADOPT:
                sizes.append(len(request))
                if len(sizes) == 1:
                    raise RequestError("SHARD_UNAVAILABLE", "it did not answer in time")
            return await call(shard, procedure, request, **options)

        monkeypatch.setattr(peers, "call", lose_first)
        await client.apply_jobs(JOBS, check=True)
        assert len(sizes) == 2 < sizes[0]


async def test_no_shard_is_first_asked_about_a_new_batch(tmp_path, monkeypatch):
    asked, recall = [], unsplit.Unsplit.recall
    monkeypatch.setattr(
        unsplit.Unsplit,
        "recall",
        lambda self, shard, *rest: asked.append(shard) or recall(self, shard, *rest),
    )
    async with sharded(tmp_path, 2) as cluster, cluster.client() as client:
        await cluster.place("a", 0)
        await cluster.place("b", 1)
        await client.apply_jobs([Job(name="a/old", handler="h")])
        names = ["b/one", "a/old", "a/new", "b/two"]
        results = await client.apply_jobs([Job(name=name, handler="h") for name in names])
        assert [(each.name, each.created) for each in results] == [(n, n != "a/old") for n in names]
        assert asked == []


def test_a_part_carries_only_its_own_definitions():
    columns = {
        "names": ["a/j", "b/j", "a/k"],
        "places": [2, 1, 0],
        "definitions": [b"x", b"y", b"z"],
    }
    part = batches.JOBS.select(job_pb2.ApplyJobsRequest(columns=columns), [0, 2]).columns
    assert (part.names, part.places) == (["a/j", "a/k"], [2, 0])
    assert part.definitions == [b"x", b"", b"z"]
