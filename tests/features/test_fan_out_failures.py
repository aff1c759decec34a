"""What a parent reports of its failed children, `stop_on_failure`, and partial runs."""

from datetime import timedelta

import pytest

from tests.features.test_fan_out import START, listed, serve
from tocsin import After, AfterCondition, Job, Notify, Permanent, RetryPolicy
from tocsin.cli._runs import took
from tocsin.cli.doctor import _checks
from tocsin.errors import InvalidArgument, RunFailed
from tocsin.testing import Cluster
from tocsin.workers._messages import Style, message_of


class Fleet:
    """A handler that fails for the parts or hosts in `broken`, after `seconds` for each."""

    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.calls, self.broken, self.seconds = [], set(), {}
        self.error = Permanent

    async def handler(self, ctx):
        name = ctx.host or ctx.part
        self.calls.append(name)
        await self.cluster.sleep(self.seconds.get(name, 1))
        if name in self.broken:
            raise self.error("x" * 3_000 + f"\ndisk full on {name}")
        return ctx.part_count

    async def serve(self, *hosts):
        for host in hosts or [None]:
            await serve(self.cluster, self.handler, host, slots=16)

    async def job(self, name="j", **options):
        await self.client.apply_job(Job(name=name, handler="h", **options))

    async def run(self, **options):
        run = await self.client.trigger("j", **options)
        await self.cluster.advance(10)
        return await self.client.get_run(run.name)

    async def events(self):
        return [run.event for run in await self.cluster.runs("ops")]


@pytest.fixture
async def f():
    async with Cluster.embedded(now=START) as cluster:
        yield Fleet(cluster)


async def test_a_parent_names_its_failed_hosts_and_carries_the_end_of_an_error(f):
    await f.serve("web1", "web2", "web3", "web4")
    await f.job(each_host=True)
    await f.client.apply_job(Job(name="ops", handler="none", notify=Notify(jobs=["j"])))
    f.broken, f.seconds = {"web2", "web4"}, {"web4": 3}
    triggered = await f.client.trigger("j")
    await f.cluster.advance(10)
    run = await f.client.get_run(triggered.name)
    assert "2 of 4 hosts succeeded, 2 failed (web2, web4); first: web2: " in run.state_reason
    assert "disk full" not in run.state_reason  # a viewer reads it
    assert run.children.failed == ("web2", "web4")
    assert run.children.error.message.endswith("disk full on web2")
    assert 3 <= took(run).total_seconds() < 4
    (event,) = await f.events()
    assert (event.error_kind, event.attempt) == ("children-failed", 1)
    assert "(web2, web4)" in event.error_message
    assert event.error_message.endswith("disk full on web2")
    text = message_of(event, "", Style(2_000))[1]
    assert "2 failed (web2, web4)" in text
    assert text.endswith("disk full on web2")
    with pytest.raises(RunFailed, match=r"(?s)web2, web4.*disk full on web2"):
        await triggered.wait(check=True)

    f.broken.clear()
    f.seconds.clear()
    await f.client.retry_runs([run.name])
    await f.cluster.advance(5)
    run = await f.client.get_run(run.name)
    assert (run.state, run.children.failed, run.children.error) == ("SUCCEEDED", (), None)
    assert 1 <= took(run).total_seconds() < 2
    (recovery,) = (each for each in await f.events() if each.kind == "RECOVERED")
    assert 1 <= recovery.attempt <= recovery.max_attempts
    assert (recovery.error_kind, recovery.error_message) == ("", "")


async def test_the_names_of_many_failed_parts_leave_room_for_the_error(f):
    await f.serve()
    f.broken = {f"{number:02}" + "p" * 61 for number in range(12)}
    await f.job(parts=sorted(f.broken))
    await f.client.apply_job(Job(name="ops", handler="none", notify=Notify(jobs=["j"])))
    run = await f.run()
    assert len(run.children.failed) == 10
    (event,) = await f.events()
    assert " and 9 more); first: " in event.error_message
    assert event.error_message.endswith(f"disk full on {run.children.failed[0]}")
    assert len(event.error_message) <= 1_024


@pytest.mark.parametrize(("parts", "tolerate"), [(5, 0), (5, 1), (600, 0)])
async def test_a_run_stops_at_its_first_failure_and_a_retry_does_the_rest(f, parts, tolerate):
    await f.serve()
    await f.job(parts=parts, max_parallel=1, stop_on_failure=True, tolerate=tolerate)
    f.broken = {"1", "2", "3"}
    run = await f.run()
    assert f.calls == ["0", "1", "2"][: 2 + tolerate]
    assert (run.state, run.children.cancelled_count) == ("FAILED", parts - 2 - tolerate)
    assert "(stop_on_failure)" in run.state_reason
    if parts == 5:
        f.broken, f.calls = set(), []
        await f.client.retry_runs([run.name])
        await f.cluster.advance(10)
        assert sorted(f.calls) == ["1", "2", "3", "4"]
        assert (await f.client.get_run(run.name)).state == "SUCCEEDED"


async def test_after_a_stop_running_attempts_finish_and_are_not_repeated(f):
    await f.serve()
    retry = RetryPolicy(max_attempts=2, initial_backoff=timedelta(milliseconds=100))
    await f.job(parts=4, max_parallel=3, stop_on_failure=True, retry_policy=retry)
    f.broken, f.seconds, f.error = {"0", "1"}, {"0": 0.1, "1": 5, "2": 5, "3": 1}, RuntimeError
    run = await f.run()
    children = await listed(f.cluster, f"parent={run.name}")
    assert [each.state for each in children[:3]] == ["FAILED", "CANCELLED", "SUCCEEDED"]
    assert (run.state, f.calls.count("1")) == ("FAILED", 1)


async def test_a_stopped_run_can_still_be_cancelled(f):
    await f.serve()
    await f.job(parts=2, stop_on_failure=True)
    f.broken, f.seconds = {"0"}, {"1": 15}
    run = await f.run()
    assert run.state == "LEASED"
    await f.client.cancel_runs([run.name])
    await f.cluster.advance(1)
    assert (await f.client.get_run(f"{run.name}@1")).cancel_requested


@pytest.mark.parametrize(
    ("split", "only", "count"),
    [
        ({"each_host": True}, ["b"], 1),
        ({"parts": ["a", "b", "c"]}, ["c", "b", "c"], 3),
        ({"parts": 600}, [599], 600),
    ],
)
async def test_a_trigger_chooses_hosts_or_parts(f, split, only, count):
    await f.serve("a", "b")
    await f.job(**split)
    f.broken = {str(only[0])}
    run = await f.run(only=only, delay=1)
    chosen = sorted(set(map(str, only)))
    assert sorted(f.calls) == list(run.only) == chosen
    assert (run.state, run.children.count) == ("FAILED", len(chosen))
    f.broken.clear()
    await f.client.retry_runs([run.name])
    await f.cluster.advance(5)
    run = await f.client.get_run(run.name)
    assert (run.state, len(f.calls)) == ("SUCCEEDED", len(chosen) + 1)
    assert run.state_reason.startswith("partial run: ")
    children = await listed(f.cluster, f"parent={run.name}")
    assert [(each.result_json, each.only) for each in children] == [(count, ())] * len(chosen)


async def test_a_partial_run_is_no_success_of_its_job(f):
    await f.serve()
    await f.job(parts=2, must_succeed_within=timedelta(seconds=5), pause_after_failures=2)
    await f.client.apply_job(Job(name="ops", handler="none", notify=Notify(jobs=["j"])))
    await f.client.apply_job(Job(name="next", handler="x", after=[After("j", AfterCondition.ANY)]))
    f.broken = {"1"}
    failed = await f.run()
    events = await f.events()
    assert (await f.run(only=["0"])).state == "SUCCEEDED"
    job = await f.client.get_job("j")
    assert (job.last_run, job.last_success_time, bool(job.alert)) == (failed.name, None, True)
    assert await f.events() == events
    assert (await f.run(only=["1"])).state == "FAILED"
    assert (await f.client.get_job("j")).paused  # the failures count as consecutive
    assert [run.upstream for run in await f.cluster.runs("next")] == [failed.name]


@pytest.mark.parametrize("results", [["FAILED"], ["FAILED", "SUCCEEDED"]])
async def test_partial_runs_do_not_push_out_the_result_of_the_last_full_run(f, results):
    await f.serve()
    await f.job(parts=2, keep_runs=len(results))
    for result in results:
        f.broken = {"1"} if result == "FAILED" else set()
        full = await f.run()
    await f.job(parts=2, keep_runs=2 * len(results) - 1)
    for _ in range(3):
        await f.client.trigger("j", only=[0])
        await f.cluster.advance(2)
    assert (await f.client.get_job("j")).last_run == full.name
    (node,) = (await f.client.job_graph("j")).nodes
    assert node.run == full.name


async def test_a_partial_run_never_takes_a_definition_that_would_run_something_else(f):
    await f.job(parts=["a", "b"])
    await f.client.pause_job("j", hold=True)
    run = await f.client.trigger("j", only=["a"], delay="1h")
    await f.client.cancel_runs([run.name])
    await f.job()
    (result,) = await f.client.retry_runs([run.name], current_definition=True, check=False)
    assert result.reason == "PARTS_CHANGED"


async def test_wrong_choices_are_refused(f):
    await f.serve("a")
    for options, only, message in (
        ({}, ["a"], "neither parts nor each_host"),
        ({"parts": 3}, ["3"], "0 to 2"),
        ({"parts": 3}, ["01"], "0 to 2"),
        ({"parts": ["eu", "us"]}, ["ue"], "eu, us"),
        ({"each_host": True}, ["b"], "a host"),
        ({"each_host": {"role": "web"}}, ["a"], "a host"),
        ({"parts": 200}, range(101), "at most 100"),
    ):
        await f.job(**options)
        with pytest.raises(InvalidArgument, match=message):
            await f.client.trigger("j", only=list(only))
    with pytest.raises(ValueError, match="only is empty"):
        await f.client.trigger("j", only=[])
    with pytest.raises(TypeError, match="only"):
        await f.client.trigger("j", only="12")
    with pytest.raises(InvalidArgument, match="only with parts or each_host"):
        await f.job(stop_on_failure=True)
    await f.client.trigger("j", only=[1], request_id="a")
    with pytest.raises(InvalidArgument, match="request id a has already taken effect"):
        await f.client.trigger("j", only=[2], request_id="a")


async def test_a_worker_without_a_host_name_is_reported_while_a_job_leaves_it_out(f):
    await f.serve("web1", None)

    async def warnings():
        return [each.message for each in _checks.hosts(await f.client.list_workers())]

    assert await warnings() == []
    await f.job(each_host=True)
    (nameless,) = (each for each in await f.client.list_workers() if not each.host)
    assert nameless.left_out_queues == ("default",)
    (message,) = await warnings()
    assert nameless.worker_id in message
    await f.job(each_host=True, queue="other")
    assert await warnings() == []
    await f.client.apply_job(Job(name="j", handler="not-served-here", each_host=True))
    assert await warnings() == []
    await f.job(each_host=True)
    await f.client.delete_job("j")
    assert await warnings() == []
