"""Lists and summaries across shards: order, pages, totals, missing shards and moves."""

import asyncio

import grpc
import pytest

from tests.support.access import User
from tests.support.api import config, refusal, running, until
from tests.support.shards import sharded
from tests.support.spanning import (
    AWARE,
    PARTIAL,
    PLACES,
    fill,
    job,
    move,
    names,
    pages,
    spread,
    user,
)
from tests.support.web_cluster import working
from tocsin import Worker
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.shards import allow_partial
from tocsin.v1 import overview_pb2
from tocsin_node.core.movement import ArrivalStep, Step
from tocsin_node.core.transfer import installing, purging
from tocsin_node.service import _pages, _scans
from tocsin_node.service.jobs import _history
from tocsin_node.service.methods import METHODS, Scope
from tocsin_node.shards.moving.driver import Driver
from tocsin_node.shards.spanning import pages as merging
from tocsin_node.shards.spanning import parts, span, totals

LISTS = {
    "ListJobs": "jobs",
    "ListCalendars": "calendars",
    "ListQueues": "queues",
    "ListDemand": "queues",
    "ListUsage": "namespaces",
    "SearchJobs": "matches",
}


async def populate(caller):
    for queue in ("q1", "q2"):
        created = [
            job(f"{namespace}/{queue}-{n}", queue=queue, schedules=[{"cron": "0 0 1 1 *"}])
            for at, namespace in enumerate(PLACES)
            for n in range(at + 1)
        ]
        await caller.call("ApplyJobs", jobs=created)
        await caller.call("TriggerJobs", triggers=[{"name": each["name"]} for each in created])
    for namespace in PLACES:
        await caller.call("CreateCalendar", calendar={"name": f"{namespace}/off"})
    await caller.call("PauseQueue", name="q2")
    await caller.call("PauseQueue", kind="QUEUE_KIND_NAMESPACE", name="c")


def comparable(message):
    """Without what depends on the time, on log indexes, or on the totals of one shard."""
    for field, value in message.ListFields():
        if field.name.endswith(("_time", "lateness")) or field.name in (
            *("etag", "uid", "revision", "runs", "last_run", "resources", "longest_wait"),
            *("late_count", "late_runs", "late_jobs", "hours", "next_page_token"),
        ):
            message.ClearField(field.name)
        elif field.message_type and not field.message_type.GetOptions().map_entry:
            for item in [value] if hasattr(value, "ListFields") else value:
                comparable(item)
    return message


async def test_every_method_that_spans_has_a_merger(tmp_path):
    async with sharded(tmp_path) as cluster:
        registered = (await cluster.leader()).shards.routing.spanning
        spanning = {method.name for method in METHODS.values() if method.scope is Scope.SPANS}
        assert spanning - registered.keys() <= {"JobService/StreamTriggers"}


async def test_undone_work_is_listed_across_shards(tmp_path):
    async with spread(tmp_path) as cluster:
        caller, past = user(cluster, 1), [{"at": {"seconds": 1_600_000_000}}]
        keys = {"schedules": past, "latest_only": False}
        names = [f"{namespace}/once" for namespace in PLACES]
        await caller.call("ApplyJobs", jobs=[job(name, **keys) for name in names])
        runs = [run.name for run in (await caller.call("ListRuns")).runs]
        await caller.call("CancelRuns", names=runs)
        for parent, wanted in ("", sorted(names)), (names[-1], names[-1:]):
            found = await pages(caller, "ListUndone", "work", parent=parent, page_size=1)
            rows = [(work.job, work.kind) for page in found for work in page]
            assert rows == [(name, "cancelled") for name in wanted]


async def test_three_shards_answer_as_one_does(tmp_path):
    async with spread(tmp_path / "3") as cluster, running(config(tmp_path / "1")) as single:
        many, one = user(cluster, 1), User(single.stubs["n1"].channel)
        await asyncio.gather(populate(many), populate(one))
        requests = [(method, {"page_size": size}) for method in LISTS for size in (0, 1, 4)]
        requests += [
            ("ListQueues", {"kind": "QUEUE_KIND_NAMESPACE", "page_size": 2}),
            ("ListQueues", {"filter": "paused=true"}),
            ("ListJobs", {"filter": "queue=q2", "page_size": 3, "stale_ok": True}),
            ("SearchJobs", {"query": "q1-0", "page_size": 2}),
        ]
        for method, request in requests:
            got, expected = [
                [
                    list(map(comparable, page))
                    for page in await pages(by, method, LISTS[method], **request)
                ]
                for by in (many, one)
            ]
            assert got == expected, (method, request)
            assert expected[0]
        for method, request in [
            ("GetOverview", {}),
            ("GetQueue", {"name": "q2"}),
            ("ListUsage", {"page_size": 1}),
            ("AuditJobs", {}),
            ("CancelRuns", {"filter": "*", "validate_only": True}),
        ]:
            got, expected = [comparable(await by.call(method, **request)) for by in (many, one)]
            assert got == expected, method
        got, expected = [
            [
                (g.problem.message, str(g.problem.advice), g.job_count, g.problem.run_count)
                for g in stalls.groups
            ]
            for stalls in (await many.call("ListProblems"), await one.call("ListProblems"))
        ]
        assert got == expected != []
        for method, request in [
            ("ListJobs", {"page_size": 1001}),
            ("ListJobs", {"page_size": -1}),
            ("ListRuns", {"filter": "colour=red"}),
            ("ListRuns", {"page_token": "x"}),
            ("ListUsage", {"page_token": "x"}),
            ("ExportRuns", {"cursor": "x"}),
            ("ListAccessEvents", {"after_sequence": -1}),
            ("WatchRuns", {"from_revision": -1}),
            ("GetOverview", {"parent": "A"}),
        ]:
            got, expected = [await by.error(method, **request) for by in (many, one)]
            assert (got.reason, got.message, got.fields) == (
                expected.reason,
                expected.message,
                expected.fields,
            )


async def test_pages_are_full_in_order_and_within_their_size(tmp_path, monkeypatch):
    monkeypatch.setattr(merging, "SHARE_MIN", 2)
    async with spread(tmp_path) as cluster:
        caller = user(cluster)
        jobs, runs = await fill(caller, jobs=7, payload=b"x" * 1_000)
        found = await pages(caller, "ListJobs", "jobs", page_size=10)
        assert [len(page) for page in found] == [10, 10, 10, 5]
        assert [row.name for page in found for row in page] == sorted(jobs)
        found = await pages(caller, "ListRuns", "runs", page_size=8)
        assert [len(page) for page in found] == [8, 8, 8, 8, 3]
        order = [(run.create_time.ToMilliseconds(), run.name) for page in found for run in page]
        assert order == sorted(order, reverse=True)
        assert sorted(name for _, name in order) == sorted(runs)

        monkeypatch.setattr(_pages, "PAGE_BYTES_MAX", 5_000)
        found = await pages(caller, "ListJobs", "jobs")
        assert all(sum(row.ByteSize() for row in page) <= 5_000 for page in found)
        assert [row.name for page in found for row in page] == sorted(jobs)
        for own, merged in (2, 1_000), (1_000, 4):
            monkeypatch.setattr(_history, "AUDIT_PAGE_JOBS", own)
            monkeypatch.setattr(merging, "AUDIT_PAGE_JOBS", merged)
            assert await names(caller, "AuditJobs", "audits") == sorted(jobs)


def test_forecasts_that_start_in_different_minutes_are_aligned():
    def forecast(start, counts, name):
        counts = counts + [0] * (1440 - len(counts))
        peak = {
            "time": {"seconds": start + 60 * counts.index(max(counts))},
            "job": name,
            "count": 1,
        }
        return overview_pb2.GetForecastResponse(
            scan_time={"seconds": start},
            start_time={"seconds": start},
            counts=counts,
            queues=[{"queue": "q", "counts": counts}],
            peaks=[peak],
        )

    merged = totals.forecast([forecast(60, [1, 2, 5], "a/x"), forecast(120, [4, 0, 1], "b/y")])
    assert (merged.scan_time.seconds, merged.start_time.seconds) == (60, 120)
    assert merged.counts == merged.queues[0].counts == [6, 5, 1] + [0] * 1437
    assert [(peak.count, peak.job) for peak in merged.peaks] == [(6, "b/y"), (5, "a/x"), (1, "")]
    assert not totals.forecast([merged, overview_pb2.GetForecastResponse()]).ListFields()


async def test_a_caller_sees_only_its_namespaces_and_no_payloads(tmp_path):
    async with spread(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await admin.apply_access(
            AccessPolicy(namespaces=[NamespacePolicy(name, ["default"]) for name in PLACES])
        )
        _, runs = await fill(user(cluster), jobs=1, payload=b"secret")
        await user(cluster).call("PauseQueue", kind="QUEUE_KIND_NAMESPACE", name="a")
        issued = await admin.create_token("team", ["viewer:a", "operator:b"])
        channel = cluster.shards[1].connect("n1", issued.secret).channel
        async with channel._channel:
            team = User(channel)
            listed = (await team.call("ListJobs")).jobs
            assert [(row.name, row.payload) for row in listed] == [
                ("a/j0", b""),
                ("b/j0", b"secret"),
            ]
            assert await names(team, "ListUsage", "namespaces") == ["a", "b"]
            running_ones = {"kind": "QUEUE_KIND_NAMESPACE", "filter": "paused=false"}
            assert await names(team, "ListQueues", "queues", **running_ones) == ["b"]
            assert (await team.call("GetOverview")).job_count == 2
            assert (await team.error("ListAccessEvents")).reason == "PERMISSION_DENIED"
            assert (await team.error("CancelRuns", names=runs)).reason == "PERMISSION_DENIED"
            assert (await team.call("CancelRuns", filter="*")).changed_count == 1


async def test_a_worker_has_one_row_and_is_drained_and_removed_everywhere(tmp_path):
    async with spread(tmp_path) as cluster:
        caller, release = user(cluster), asyncio.Event()
        await fill(caller, jobs=1)
        worker = Worker(cluster.stubs().address, worker_id="w", slots=5, host="h1")

        @worker.handler
        async def h(ctx):
            await release.wait()

        states = [await cluster.state(shard) for shard in cluster.shards]
        async with working(worker):
            await until(lambda: sum(len(state.leases) for state in states) == 5)
            (row,) = (await caller.call("ListWorkers")).workers
            assert (row.worker_id, row.slots, row.busy) == ("w", 5, 5)
            found = await caller.call("ListWorkers", with_counts=True, state="busy")
            assert [each.busy for each in found.workers] == [5]
            assert dict(found.counts.states) == {"all": 1, "busy": 1}
            assert dict(found.counts.queues) == {"default": 1}
            queue = (await caller.call("GetQueue", name="default")).queue
            assert (queue.worker_count, queue.held_run_count) == (1, 5)
            (host,) = (await caller.call("ListHosts")).hosts
            assert (host.name, host.connected) == ("h1", True)
            assert (await caller.error("RemoveHost", name="h1")).reason == "HOST_CONNECTED"
            (row,) = (await caller.call("DrainWorker", worker_id="w")).workers
            assert row.draining
            release.set()
        leaders = [await cluster.leader(shard) for shard in cluster.shards]
        await until(lambda: not any(each.group.dispatcher.sessions.by_host for each in leaders))
        await caller.call("RemoveHost", name="h1")
        assert not any(state.roster.hosts for state in states)
        assert (await caller.error("RemoveHost", name="h1")).reason == "HOST_NOT_FOUND"
        hour = (await caller.call("GetOverview")).hours
        assert sum(each.started_count for each in hour) == 5


@pytest.mark.parametrize("down", [0, 2])
async def test_a_missing_shard_is_named_or_listed(tmp_path, down):
    async with spread(tmp_path) as cluster, cluster.client(1) as client:
        caller = user(cluster, 1)
        jobs, _ = await fill(caller)
        await move(cluster, "c", 2 - down)  # so that the shards' versions must be confirmed
        await cluster.stop_shard(down)
        error = await refusal(caller.open("ListJobs", metadata=AWARE))
        assert (error.reason, error.detail["shard"]) == ("SHARD_UNAVAILABLE", str(down))
        assert f"shard {down} is unavailable" in (await caller.error("GetOverview")).message

        with allow_partial() as missing:
            listed = [each.name async for each in client.list_jobs()]
        assert listed == sorted(name for name in jobs if PLACES[name.split("/")[0]] != down)
        assert missing == {down}
        for method, request in [
            ("AuditJobs", {}),
            ("ExportRuns", {}),
            ("ListAccessEvents", {}),
            ("CancelRuns", {"filter": "*"}),
        ]:
            error = await refusal(caller.open(method, metadata=PARTIAL + AWARE, **request))
            assert error.reason == "SHARD_UNAVAILABLE", method
        assert (await cluster.state(1)).waiting, "the refused sweep changed nothing"


@pytest.mark.parametrize("down", [0, 2])
async def test_a_team_lists_its_namespaces_while_another_shard_is_down(tmp_path, down):
    lost = next(name for name, shard in PLACES.items() if shard == down)
    own = sorted(name for name, shard in PLACES.items() if shard != down)
    async with spread(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await admin.apply_access(
            AccessPolicy(namespaces=[NamespacePolicy(name, ["default"]) for name in PLACES])
        )
        await fill(user(cluster), jobs=1)
        roles = [f"viewer:{name}" for name in own]
        narrow = await admin.create_token("narrow", roles)
        wide = await admin.create_token("wide", [*roles, f"viewer:{lost}"])
        await cluster.stop_shard(down)
        channel = cluster.shards[1].connect("n1", narrow.secret).channel
        async with channel._channel:
            team = User(channel)
            listed = await names(team, "ListJobs", "jobs", page_size=1)
            assert listed == sorted(f"{name}/j0" for name in own)
            assert sorted(await names(team, "ListUsage", "namespaces", page_size=1)) == own
            assert len(await names(team, "ListRuns", "runs")) == len(own)
            assert (await team.call("GetOverview")).job_count == len(own)
            for method in "ListCalendars", "AuditJobs", "SearchJobs", "GetForecast":
                await team.call(method)
            for method in "ListProblems", "ListWarnings":
                await team.call(method)
            call = team.open("ListJobs", metadata=PARTIAL)
            await call
            assert "tocsin-missing-shards" not in dict(tuple(await call.trailing_metadata()))
        channel = cluster.shards[1].connect("n1", wide.secret).channel
        async with channel._channel:
            error = await refusal(User(channel).open("ListJobs", metadata=AWARE))
            assert (error.reason, error.detail["shard"]) == ("SHARD_UNAVAILABLE", str(down))


async def test_a_shard_without_a_quorum_does_not_use_up_the_deadline(tmp_path, monkeypatch):
    monkeypatch.setattr(span, "PROBE_AFTER_S", 0.05)
    async with sharded(tmp_path, nodes=3) as cluster:
        await cluster.place("a", 1)
        await cluster.place("d", 0)
        caller = user(cluster)
        await fill(caller, ["a", "d"], jobs=1)
        await until(lambda: all(each.group.replica.state.jobs for each in cluster.servers()))
        await asyncio.gather(*map(cluster.shards[1].stop_node, ["n2", "n3"]))
        call = caller.open("ListJobs", metadata=PARTIAL)
        assert [row.name for row in (await call).jobs] == ["d/j0"]
        assert (await call.trailing_metadata())["tocsin-missing-shards"] == "1"
        assert call.time_remaining() > 3
        assert await names(caller, "ListJobs", "jobs", stale_ok=True) == ["a/j0", "d/j0"]


@pytest.mark.parametrize("late", [1, 2], ids=["source", "target"])
async def test_a_whole_move_between_two_answers_is_noticed(tmp_path, monkeypatch, late):
    async with spread(tmp_path) as cluster:
        caller = user(cluster)
        jobs, _ = await fill(caller)
        call, answered, moved = span.Span._call, set(), asyncio.Event()

        async def delayed(self, shard, procedure, *arguments):
            if shard == late and procedure is parts.PART:
                await moved.wait()
            answer = await call(self, shard, procedure, *arguments)
            answered.add((shard, procedure))
            return answer

        monkeypatch.setattr(span.Span, "_call", delayed)
        monkeypatch.setattr(span, "MOVE_PATIENCE_S", 10)
        monkeypatch.setattr(span, "PROBE_AFTER_S", 10)
        overview = caller.open("GetOverview")
        await until(lambda: (3 - late, parts.PART) in answered)
        await move(cluster, "a", 2)
        moved.set()
        assert (await overview).job_count == len(jobs)


async def test_every_step_of_a_move_gives_each_namespace_once_or_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(span, "MOVE_PATIENCE_S", 0)
    monkeypatch.setattr(installing, "STEP_ROWS", 30)
    monkeypatch.setattr(purging, "STEP_RECORDS", 30)
    monkeypatch.setattr(_scans, "QUICK_MS", 0)  # scans are reused
    monkeypatch.setattr(_scans, "REST_FACTOR", 10**6)
    async with spread(tmp_path) as cluster:
        caller, seen = user(cluster), {}
        jobs, runs = await fill(caller, jobs=40)
        source, target = await cluster.state(1), await cluster.state(2)
        first = await caller.call("ListRuns", page_size=70)
        usage = await caller.call("ListUsage", page_size=1)

        async def read():
            overview = await caller.call("GetOverview")
            queue = (await caller.call("GetQueue", name="default")).queue
            listed = await names(caller, "ListJobs", "jobs", page_size=1_000)
            return overview.job_count, queue.waiting_run_count, listed

        async def check():
            records = source.moves.departure, target.moves.arrival
            if (steps := tuple(each and each.step for each in records)) in seen:
                return
            try:
                seen[steps] = await read()
            except grpc.aio.AioRpcError as error:
                seen[steps] = "failed" if "are moving" in error.details() else error

        def checked(step):
            async def call(*arguments):
                await check()
                return await step(*arguments)

            return call

        monkeypatch.setattr(Driver, "_advance", checked(Driver._advance))
        monkeypatch.setattr(Driver, "_step", checked(Driver._step))
        monkeypatch.setattr(Driver, "_purge", checked(Driver._purge))
        await move(cluster, "a", 2)
        await check()
        whole = len(jobs), len(runs), sorted(jobs)
        assert all(found in (whole, "failed") for found in seen.values()), seen
        assert seen[Step.SEALED, ArrivalStep.COPYING] == whole
        assert seen[Step.ENDED, ArrivalStep.ACTIVE] == whole
        assert seen[Step.RELEASED, ArrivalStep.INSTALLING] == "failed"
        assert seen[Step.RELEASED, ArrivalStep.ACTIVE] == "failed"
        assert seen[Step.PURGING, ArrivalStep.ACTIVE] == "failed"

        rest = await pages(caller, "ListRuns", "runs", first.next_page_token, page_size=33)
        listed = [*first.runs, *(run for page in rest for run in page)]
        order = [(run.create_time.ToMilliseconds(), run.name) for run in listed]
        assert order == sorted(order, reverse=True)
        assert sorted(run.name for run in listed) == sorted(runs)
        newest = await caller.trigger("a/j0")
        assert await names(caller, "ListRuns", "runs", page_size=90) == [
            newest,
            *(run.name for run in listed),
        ]
        error = await caller.error("ListUsage", page_token=usage.next_page_token)
        assert "have moved" in error.message
