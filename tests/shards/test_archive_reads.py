"""Reads of the archive across shards, before and after a move."""

from tests.support.api import DEADLINE_S
from tests.support.searches import allow_queries
from tests.support.shards import sharded
from tests.support.spanning import move, names, pages, user
from tocsin_node.service.history import reading


async def test_each_archived_run_is_read_once_across_a_move(tmp_path, monkeypatch):
    for limit in "WITHIN_S", "REQUIRED_WITHIN_S":  # A busy machine starts processes slowly.
        monkeypatch.setattr(reading, limit, DEADLINE_S)
    async with sharded(tmp_path, more="archive: {enabled: true}") as cluster:
        caller, ended, exported, cursor = user(cluster), [], [], ""
        for namespace, shard in {"a": 0, "b": 1, "c": 1}.items():
            await cluster.place(namespace, shard)
            created = await caller.create(f"{namespace}/j", keep_runs=1)
        for is_moved in False, True:
            if is_moved:
                await move(cluster, "c", 0)
            for namespace in "abcabc":
                ended.append(await caller.trigger(f"{namespace}/j"))
                await caller.call("CancelRuns", names=ended[-1:])
            listed = await names(caller, "ListRuns", "runs", with_archived=True, page_size=2)
            assert sorted(listed) == sorted(ended)
            page = None
            while not (page and page.caught_up):
                page = await caller.call(
                    "ExportRuns", with_archived=True, page_size=2, cursor=cursor
                )
                exported, cursor = exported + [run.name for run in page.runs], page.cursor
            assert sorted(exported) == sorted(ended)
            assert (await caller.call("ListRuns", with_archived=True)).HasField("reach")
            assert (await caller.call("GetRun", name=ended[2], with_archived=True)).run.archived
            changes = (await caller.call("ListJobChanges", name="c/j")).changes
            assert [change.kind for change in changes] == ["created"]
            past = await names(caller, "ListJobsAsOf", "jobs", parent="c", time=created.create_time)
            assert past == ["c/j"]


async def test_a_search_of_several_shards_returns_when_one_has_used_its_time(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "WITHIN_S", DEADLINE_S)
    async with sharded(tmp_path, more="archive: {enabled: true}") as cluster:
        caller, ended = user(cluster), []
        for namespace, shard in {"a": 0, "b": 1}.items():
            await cluster.place(namespace, shard)
            await caller.create(f"{namespace}/rare", keep_runs=1)
            await caller.create(f"{namespace}/j", keep_runs=1)
        for job in ["a/rare", "b/rare", "b/j", "b/rare", "a/rare", *["a/j", "b/j"] * 4]:
            ended.append(await caller.trigger(job))
            await caller.call("CancelRuns", names=ended[-1:])
        allow_queries(monkeypatch, 3, window=1)
        found = await pages(caller, "ListRuns", "runs", with_archived=True, filter="text=rare")
        assert found[0] == []
        listed = await names(caller, "ListRuns", "runs", with_archived=True, filter="text=rare")
        assert sorted(listed) == sorted(name for name in ended if "rare" in name)
