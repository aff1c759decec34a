"""`parts` and `each_host` through the client, real workers and the leader's loops."""

import asyncio
import re
from collections import Counter
from datetime import timedelta

import pytest

from tests.docs.pages import ROOT
from tocsin import Children, Job, Part, Permanent, RunState, Worker
from tocsin._specs.job_documents import read_documents
from tocsin.errors import ApiError, InvalidArgument, NotFound
from tocsin.schedule import Cron
from tocsin.testing import Cluster, run_handler
from tocsin.worker._link import _identity
from tocsin.workers.shell_environment import attempt_variables

START = "2027-03-01T00:00:30Z"
HOURLY = [Cron("0 * * * *")]


async def serve(c, handler, host=None, **options):
    worker = Worker(host=host, worker_id=host, **options)
    worker.add_handler("h", handler)
    await c.serve(worker)
    return worker


async def stop(c, host):
    await c.client.drain_worker(host)
    while any(each.name == host and each.connected for each in await c.client.list_hosts()):
        await c.advance(0.1)


async def listed(c, wanted):
    return sorted([run async for run in c.client.list_runs(filter=wanted)], key=lambda r: r.name)


async def test_parts_run_once_each_and_a_retry_repeats_only_the_failed():
    calls, running, most = [], set(), []

    async def handler(ctx, table):
        calls.append((ctx.part, ctx.part_index, ctx.part_count, table))
        running.add(ctx.part)
        most.append(len(running))
        await c.sleep(1)
        running.remove(ctx.part)
        if calls.count(("us", 1, 3, "t")) == 1 and ctx.part == "us":
            raise Permanent("no")

    async with Cluster.embedded(now=START) as c:
        await serve(c, handler)
        payload = Job.json(table="t")
        await c.client.apply_job(
            Job(name="a", handler="h", parts=["eu", "us", "ap"], max_parallel=2, payload=payload)
        )
        await c.client.trigger("a")
        await c.advance("1m")
        (parent,) = await c.runs("a")
        assert (parent.state, max(most)) == (RunState.FAILED, 2)
        assert parent.children == Children(
            count=3, succeeded_count=2, failed_count=1, cancelled_count=0
        )
        (failed,) = await listed(c, f"parent={parent.name} state=FAILED")
        assert (failed.parent, failed.part) == (parent.name, Part(name="us", index=1, count=3))
        assert await c.client.get_run(failed.name) == failed
        assert (await c.client.retry_matching("*", "default/a")).changed_count == 1
        await c.advance("1m")
        assert (await c.client.get_run(parent.name)).state is RunState.SUCCEEDED
        assert Counter(calls) == {("eu", 0, 3, "t"): 1, ("us", 1, 3, "t"): 2, ("ap", 2, 3, "t"): 1}


async def test_many_parts_run_once_each_and_are_listed_in_pages():
    indexes = []

    async def handler(ctx):
        indexes.append((ctx.part_index, ctx.part))

    async with Cluster.embedded(now=START) as c:
        await c.client.apply_job(Job(name="a", handler="h", parts=1_200, schedules=HOURLY))
        await c.advance("1h")
        await c.kill_leader()
        await serve(c, handler, slots=200)
        await c.advance("1m")
        assert sorted(indexes) == [(n, str(n)) for n in range(1_200)]
        (parent,) = await c.runs("a")
        assert parent.state is RunState.SUCCEEDED
        assert len(await listed(c, f"parent={parent.name}")) == 1_200


async def test_a_child_is_never_given_to_a_worker_that_would_ignore_its_part(monkeypatch):
    calls = []

    async def handler(ctx):
        calls.append(ctx.worker_id)

    async with Cluster.embedded(now=START) as c:
        with monkeypatch.context() as patch:
            patch.setattr(_identity, "FEATURES", ())
            await serve(c, handler)
        await c.client.apply_job(Job(name="a", handler="h", parts=2))
        await c.client.trigger("a")
        await c.advance("1m")
        first, _ = await listed(c, "child=true")
        assert (calls, first.state) == ([], RunState.PENDING)
        assert first.state_reason.endswith("supports fan-out; upgrade one")
        (problem,) = (await c.client.get_job("a")).problems
        assert (problem.message, problem.run_count) == (first.state_reason, 2)
        await serve(c, handler, "new")
        await c.advance("1m")
        assert calls == ["new", "new"]


async def test_an_absent_host_blocks_nobody_and_covers_what_it_missed():
    calls = []

    async def handler(ctx):
        assert ctx.host == ctx.worker_id == ctx.part
        calls.append((ctx.host, ctx.covers_from.hour, ctx.nominal_time.hour, ctx.covers_count))

    async with Cluster.embedded(now=START) as c:
        await serve(c, handler, "a")
        await serve(c, handler)
        await serve(c, handler, "b")
        await c.client.apply_job(
            Job(name="j", handler="h", each_host=True, max_parallel=1, schedules=HOURLY)
        )
        await c.advance("1h")
        await stop(c, "a")
        await c.advance("2027-03-01T02:05:00Z")
        waiting = (await listed(c, "host=a"))[-1]
        assert waiting.state_reason == "no worker on host a offers handler 'h' on queue 'default'"
        await c.advance("2027-03-01T04:30:00Z")
        missed = (await listed(c, "host=a"))[1:]
        assert [run.state_reason.partition(":")[0] for run in missed] == ["host-absent"] * 3
        assert {(run.end_time - run.nominal_time).seconds for run in missed} == {600}
        await serve(c, handler, "a")
        await c.advance("2h")
        assert [call[1:] for call in calls if call[0] == "a"] == [(1, 1, 1), (2, 5, 4), (6, 6, 1)]
        assert [call[1:] for call in calls if call[0] == "b"] == [(n, n, 1) for n in range(1, 7)]
        states = [run.state for run in await c.runs("j")]
        assert states == ["SUCCEEDED", "FAILED", "FAILED", "FAILED", "SUCCEEDED", "SUCCEEDED"]


async def test_the_roster_outlives_sessions_and_a_child_waits_at_most_until_the_next_occurrence():
    async def handler(ctx):
        pass

    async with Cluster.embedded(now=START) as c:
        await serve(c, handler, "a", labels={"role": "web"})
        await stop(c, "a")
        c._served.clear()
        await c.kill_leader()
        wait = timedelta(days=1)
        await c.client.apply_job(
            Job(name="j", handler="h", each_host={"role": "web"}, host_wait=wait, schedules=HOURLY)
        )
        await c.advance("2h")
        first, second = await listed(c, "host=a")
        assert (first.state, second.state, second.covers_count) == ("FAILED", "PENDING", 2)
        await c.client.pause_job("j", hold=False)
        await c.advance("6d")
        assert len(await c.client.list_hosts()) == 1
        await c.advance("1d")
        assert await c.client.list_hosts() == []


async def test_removing_a_host_fails_its_waiting_child_and_lets_the_retry_succeed():
    async def handler(ctx):
        pass

    async with Cluster.embedded(now=START) as c:
        await serve(c, handler, "a")
        await serve(c, handler, "b")
        with pytest.raises(ApiError, match="stop its workers first"):
            await c.client.remove_host("b")
        await stop(c, "b")
        await c.client.apply_job(Job(name="j", handler="h", each_host=True))
        run = await c.client.trigger("j")
        await c.advance("1m")
        assert [(h.name, h.connected) for h in await c.client.list_hosts("default")] == [
            ("a", True),
            ("b", False),
        ]
        await c.client.remove_host("b")
        with pytest.raises(NotFound):
            await c.client.remove_host("b")
        await c.advance("5s")
        assert "b: host-absent" in (await c.client.get_run(run.name)).state_reason
        await c.client.retry_runs([run.name])
        await c.advance("5s")
        assert (await c.client.get_run(run.name)).state is RunState.SUCCEEDED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overlap", "on_slow_host"),
    [
        ("SKIP", [(1, 1), (4, 1)]),
        ("QUEUE_ONE", [(1, 1), (3, 2), (4, 1)]),
        ("QUEUE_ALL", [(1, 1), (2, 1), (3, 1), (4, 1)]),
        ("CANCEL_RUNNING", [(1, 1), (2, 1), (3, 1), (4, 1)]),
    ],
)
async def test_the_overlap_policy_applies_on_each_host(overlap, on_slow_host):
    calls = {"slow": [], "quick": []}

    async def handler(ctx):
        calls[ctx.host].append((ctx.nominal_time.minute, ctx.covers_count))
        if (ctx.host, ctx.nominal_time.minute) == ("slow", 1):
            await c.sleep(150)

    async with Cluster.embedded(now=START) as c:
        for host in calls:
            await serve(c, handler, host)
        every_minute = [Cron("* * * * *")]
        await c.client.apply_job(
            Job(
                name="j",
                handler="h",
                each_host=True,
                overlap_policy=overlap,
                schedules=every_minute,
            )
        )
        await c.advance("4m")
        assert calls == {"slow": on_slow_host, "quick": [(n, 1) for n in range(1, 5)]}
        first = (await listed(c, "host=slow"))[0]
        assert first.state == ("CANCELLED" if overlap == "CANCEL_RUNNING" else "SUCCEEDED")


async def test_a_child_can_be_waited_for():
    async def handler(ctx):
        return ctx.part

    async with Cluster.embedded(now=START) as c, asyncio.timeout(60):
        await c.client.apply_job(Job(name="a", handler="h", parts=1))
        await c.client.trigger("a")
        await c.advance("1s")
        (child,) = await listed(c, "part=0")
        waiting = asyncio.ensure_future(c.client.wait_run(child.name))
        await serve(c, handler)
        assert (await waiting).result_json == "0"


async def test_bad_definitions_are_refused():
    minute = timedelta(minutes=1)
    cases = [
        ({"parts": 10_001}, "1 to 10000"),
        ({"parts": []}, "1 to 10000"),
        ({"parts": ["a", "a"]}, "each name once"),
        ({"parts": ["a/b"]}, "1 to 63 of"),
        ({"parts": [f"p{n}" for n in range(1_001)]}, "at most 1000"),
        ({"parts": 2, "each_host": True}, "either parts or each_host"),
        ({"parts": 2, "tolerate": 2}, "less than the 2 parts"),
        ({"parts": 2, "host_wait": minute}, "only with each_host"),
        ({"parts": 2, "start_deadline": minute}, "use finish_within"),
        ({"max_parallel": 2}, "only with parts or each_host"),
        ({"each_host": {"role": "a b"}}, "keys and values"),
        ({"each_host": True, "max_concurrent_runs": 1}, "use max_parallel"),
    ]
    async with Cluster.embedded() as c:
        for fields, message in cases:
            with pytest.raises(InvalidArgument, match=message):
                await c.client.apply_job(Job(name="a", handler="h", **fields))


def test_a_command_learns_its_part_and_host():
    def variables(ctx):
        found = attempt_variables(ctx).items()
        return {key: value for key, value in found if "PART" in key or "HOST" in key}

    assert run_handler(variables).result == {}
    assert run_handler(variables, as_part=Part(name="eu", index=1, count=2)).result == {
        "TOCSIN_PART": "eu",
        "TOCSIN_PART_INDEX": "1",
        "TOCSIN_PART_COUNT": "2",
    }
    assert run_handler(variables, as_host="web1").result["TOCSIN_HOST"] == "web1"


async def test_the_jobs_of_the_guide_run():
    page = (ROOT / "docs/guide/parts.md").read_text().partition("## Split a run into parts")[2]
    documents = read_documents({"guide": "---\n".join(re.findall(r"(?s)```yaml\n(.*?)```", page))})
    calls = Counter()

    async def shell(ctx, payload):
        calls[ctx.job, ctx.host] += 1
        return b""

    worker = Worker(queues=["default", "web"], slots=16, host="web1", labels={"role": "frontend"})
    worker.add_handler("shell", shell, raw=True)
    async with Cluster.embedded(now="2027-03-01T02:30:00Z") as c:
        await c.serve(worker)
        for document in documents:
            await c.client.apply_job(document.job)
        await c.advance("1h")
    assert calls == {("default/reindex", ""): 16, ("default/rotate-logs", "web1"): 1}


@pytest.mark.parametrize("hosts_first", [True, False])
async def test_runs_take_turns_after_an_edit_between_each_host_and_allow(hosts_first):
    steps = []

    async def handler(ctx):
        steps.append("start")
        await c.sleep(5)
        steps.append("end")

    kinds = [{"overlap_policy": "ALLOW"}, {"each_host": True}]
    async with Cluster.embedded(now=START) as c:
        await serve(c, handler, "a", slots=4)
        for kind in kinds[hosts_first], kinds[not hosts_first]:
            await c.client.apply_job(Job(name="j", handler="h", **kind))
            await c.client.trigger("j")
            await c.advance(1)
        await c.advance(10)
    assert steps == ["start", "end"] * 2
