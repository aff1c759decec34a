"""A credential for one namespace or queue can leave it out. No other caller's names change."""

import asyncio
import contextlib
import json

import pytest
from click.testing import CliRunner

from tests.support import access
from tests.support.async_waiting import until
from tests.support.web_cluster import working
from tocsin import AsyncClient, Calendar, Cron, Job, Trigger, Worker
from tocsin._team import own_namespace, own_queue
from tocsin.access import AccessPolicy, Principal
from tocsin.cli import cli
from tocsin.errors import NotAllowed, NotFound, SyncError
from tocsin_node.service import _filters
from tocsin_node.service.access import bare_names
from tocsin_node.service.methods import METHODS

teams = access.teams
teams_on_three = access.teams_on_three


@pytest.fixture
async def site(teams, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield Site(teams, tmp_path, stack)


class Site:
    def __init__(self, teams, folder, stack):
        self.admin, self.calls = teams.admin, []
        self._teams, self._folder, self._stack = teams, folder, stack

    async def credential(self, name, *roles):
        secret = (await self.admin.create_token(name, roles)).secret
        own = self.admin._pool.caller.token()
        path = self._folder / f"{name}.cred"
        path.touch(0o600)
        path.write_text(self._teams.cluster.admin_file.read_text().replace(own, secret))
        return path

    async def client(self, name, *roles):
        client = AsyncClient(credentials=await self.credential(name, *roles))
        return await self._stack.enter_async_context(client)

    async def serve(self, worker):
        await self._stack.enter_async_context(working(worker))

    async def work(self, queue):
        """Starts a worker that is not given its queue."""

        async def handle(ctx):
            self.calls.append((queue, ctx.job))

        worker = Worker(credentials=await self.credential(f"{queue}-worker", f"worker:{queue}"))
        worker.add_handler("h", handle)
        await self.serve(worker)

    async def called(self, *calls):
        await until(lambda: len(self.calls) >= len(calls))
        assert sorted(self.calls) == sorted(calls)

    async def set_roles(self, name, *roles):
        await self.admin.apply_access(AccessPolicy([Principal(name, roles)]))

    async def names(self):
        return [job.name async for job in self.admin.list_jobs()]


@pytest.mark.parametrize(
    ("roles", "namespace", "queue"),
    [
        ("editor:red", "red", ""),
        ("viewer:red owner:red monitor worker:big", "red", "big"),
        ("editor:red viewer:blue worker:a worker:b", "", ""),
        ("editor:red viewer:default worker:a worker:default", "", ""),
        ("editor:default worker:default", "", ""),
        ("editor:red viewer:* worker:*", "", ""),
        ("admin editor:red worker:red", "", ""),
    ],
)
def test_only_one_scope_other_than_default_is_implied(roles, namespace, queue):
    assert (own_namespace(roles.split()), own_queue(roles.split())) == (namespace, queue)


def test_every_request_that_names_a_job_or_run_has_a_rule():
    named = {"name", "names", "job", "jobs", "triggers", "run", "calendar", "filter"}
    found = {
        method.name
        for method in METHODS.values()
        if method.name.startswith(("Job", "Run", "Calendar", "Overview", "Log"))
        and named.intersection(access.RPCS[method.name.partition("/")[2]].input_type.fields_by_name)
    }
    assert found == bare_names._RULES.keys()


async def test_two_teams_run_their_own_jobs_of_the_same_names(site):
    for team in "red", "blue":
        client = await site.client(team, f"editor:{team}")
        await site.work(team)
        await client.create_calendar(Calendar(name="closed", crons=["0 0 1 1 *"]))
        bill = Job(name="bill", handler="h", schedules=[Cron("0 0 1 1 *")], exclusions=["closed"])
        await client.create_job(bill)
        planned = await client.apply_job("report", handler="h", after=["bill"], validate_only=True)
        assert (planned.job.name, planned.job.queue) == (f"{team}/report", team)
        await client.apply_job("report", handler="h", after=["bill"])
        run = await client.trigger("bill", request_id="one")
        assert (await client.get_run("bill/manual-one")).name == run.name
        assert (await client.wait_run("bill/manual-one", timeout=30)).state == "SUCCEEDED"
        assert (await client.repair_undone("bill")).complete
        assert list(await client.count_losses(["bill"])) == ["bill"]
    await site.called(*((t, f"{t}/{job}") for t in ("red", "blue") for job in ("bill", "report")))


async def test_batches_and_streams_use_and_report_full_names(site):
    client = await site.client("red", "editor:red")
    await site.work("red")
    for names in ("a", "b"), ("c", "red/d"):  # The second batch is sent by column.
        results = await client.apply_jobs([Job(name=name, handler="h") for name in names])
        assert [each.name for each in results] == [f"red/{name[-1]}" for name in names]
    await client.trigger_many([Trigger("a"), Trigger("b")])
    await asyncio.gather(*(client.trigger("c") for _ in range(20)))
    await site.called(("red", "red/a"), ("red", "red/b"), *[("red", "red/c")] * 20)


async def test_a_follower_resolves_names_before_it_forwards(teams_on_three):
    teams = teams_on_three
    follower = next(each for each in teams.cluster.servers if each != teams.leader)
    user = await teams.user("editor:red", node=follower)
    await teams.replicated()
    job = (await user.call("CreateJob", job={"name": "bill", "handler": "h"})).job
    assert (job.name, job.queue) == ("red/bill", "red")


async def test_default_is_never_taken_for_the_team(site):
    client = await site.client("red", "editor:red")
    await client.apply_job("bill", handler="h")
    with pytest.raises(NotAllowed, match="write red/NAME"):
        await client.delete_job("default/bill")
    with pytest.raises(NotAllowed, match="queue default"):
        await client.apply_job("bill", handler="h", queue="default")
    with pytest.raises(NotAllowed, match="operator:bill"):
        await client.cancel_matching("*", "bill")
    assert await site.names() == ["red/bill"]


@pytest.mark.parametrize("roles", [["admin"], ["editor:*"], ["editor:red", "editor:default"]])
async def test_a_credential_that_allows_default_is_unchanged(site, roles):
    client = await site.client("ann", *roles)
    job = (await client.apply_job("bill", handler="h")).job
    assert (job.name, job.queue) == ("default/bill", "default")
    with pytest.raises(NotAllowed, match="--queue red"):
        await client.apply_job("red/bill", handler="h")


async def test_a_second_queue_must_be_chosen(site, teams):
    await teams.policy("red", ["red", "big"])
    client = await site.client("red", "editor:red")
    with pytest.raises(NotAllowed, match=r'granted: big, red.*Worker\(queue="red"\)'):
        await client.apply_job("bill", handler="h")


async def test_a_validation_as_by_a_released_prune_is_still_refused(teams):
    user = await teams.user("editor:red")
    request = {"job": {"name": "bill", "handler": "h"}, "allow_missing": True}
    error = await user.error("UpdateJob", **request, validate_only=True)
    assert error.reason == "PERMISSION_DENIED"


async def test_a_worker_keeps_its_queue_after_it_is_granted_a_second(site, teams):
    client = await site.client("red", "editor:red")
    await client.apply_job("bill", handler="h")
    await site.work("red")
    await (await client.trigger("bill")).wait(timeout=30)
    await site.set_roles("red-worker", "worker:red", "worker:blue")
    await client.trigger("bill")
    await site.called(*[("red", "red/bill")] * 2)


@pytest.mark.parametrize(
    ("roles", "queue", "handler"),
    [
        (["worker:red", "worker:blue"], "default", "h"),
        (["worker:red"], "blue", "h"),
        (["worker:red"], "notifications", "h"),
        (["worker:red"], "default", "kubernetes"),
    ],
)
async def test_other_workers_are_still_refused(teams, roles, queue, handler):
    user = await teams.user(*roles)
    error = await user.error("Session", hello=access.greeting(queue, handlers=[handler]))
    assert error.reason == "PERMISSION_DENIED"


async def test_a_notify_worker_gets_the_only_queue(teams):
    user = await teams.user("worker:red")
    session = await user.work("notifications", handlers=["notify"])
    assert session.welcome.queues == ["red"]


async def application(site):
    """Returns the worker of a synced application, and its first function."""
    worker = Worker(
        app="shop", credentials=await site.credential("app", "editor:red", "worker:red")
    )

    @worker.job
    async def bill(ctx):
        site.calls.append(("red", ctx.job))
        await remind.trigger_async()

    @worker.job(after=[bill])
    async def report(ctx):
        site.calls.append(("red", ctx.job))

    @worker.job
    async def remind(ctx):
        site.calls.append(("red", ctx.job))

    synced = await worker.sync_async()
    assert sorted(synced.created) == ["red/bill", "red/remind", "red/report"]
    assert not synced.warnings
    return worker, bill


@pytest.mark.parametrize("further", ["big", "default"])
async def test_a_further_queue_moves_no_job_of_an_unchanged_application(site, teams, further):
    worker, _ = await application(site)
    await teams.policy("red", ["red", further])
    assert len((await worker.sync_async()).unchanged) == 3
    worker.job(name="new", handler="new")(lambda: None)
    await worker.sync_async()
    assert len((await worker.sync_async()).unchanged) == 4
    for name in "red/bill", "red/new":
        assert (await site.admin.get_job(name)).queue == "red"


@pytest.mark.parametrize("further", ["big", "default"])
async def test_a_further_queue_moves_no_job_of_unchanged_files(site, teams, further):
    credential = await site.credential("deploy", "editor:red")

    async def tocsin(command, *names):
        files = json.dumps([{"job": name, "handler": "h"} for name in names])
        line = ["--credentials", str(credential), "job", command, "-f", "-"]
        result = await asyncio.to_thread(CliRunner().invoke, cli, line, input=files)
        assert result.exit_code == 0, result.output

    await site.work("red")
    await tocsin("apply", "bill")
    await teams.policy("red", ["red", further])
    await tocsin("diff", "bill")
    await tocsin("apply", "bill", "new")
    for name in "red/bill", "red/new":
        await site.admin.trigger(name)
    await site.called(("red", "red/bill"), ("red", "red/new"))


async def test_an_application_syncs_triggers_and_prunes_in_its_namespace(site):
    labels = {"tocsin.app": "shop"}
    for name in "blue/old", "red/old":
        await site.admin.apply_job(name, handler="h", queue=name[:-4], labels=labels)
    worker, bill = await application(site)
    assert [job.name async for job in site.admin.list_jobs() if job.retired] == ["red/old"]
    await site.admin.delete_job("red/old")
    assert await site.names() == ["blue/old", "red/bill", "red/remind", "red/report"]
    again = await worker.sync_async()
    assert (len(again.unchanged), again.deleted) == (3, ())
    await site.serve(worker)
    await bill.trigger_async()
    await site.called(*(("red", f"red/{name}") for name in ("bill", "remind", "report")))
    worker._use_client(None)


@pytest.mark.parametrize(
    ("role", "reason"),
    [("viewer:blue", "several namespaces"), ("editor:default", "red/bill would be removed")],
)
async def test_a_sync_with_a_second_namespace_changes_nothing(site, role, reason):
    worker, _ = await application(site)
    await site.set_roles("app", "editor:red", role)
    with pytest.raises(SyncError, match=reason):
        await worker.sync_async()
    assert await site.names() == ["red/bill", "red/remind", "red/report"]
    with pytest.raises(NotFound):
        await site.admin.get_job("bill")


async def test_as_job_stores_a_job_for_the_team(site):
    worker, bill = await application(site)
    client = await site.client("red", "editor:red")
    await client.apply_job(bill.as_job("bill-7"))
    await client.apply_job(bill.as_job("bill-8", after=[bill]))
    assert [each.job for each in (await client.get_job("bill-8")).after] == ["red/bill"]
    await site.serve(worker)
    await client.trigger("bill-7")
    await site.called(("red", "red/bill-7"), ("red", "red/remind"))
    worker._use_client(None)


@pytest.mark.parametrize(
    ("given", "completed"),
    [
        ("job=a state=FAILED", "job=red/a state=FAILED"),
        ('job="a" AND calendar=b', "job=red/a AND calendar=red/b"),
        ("parent=a/manual-1", "parent=red/a/manual-1"),
        ("job=default/a parent=blue/a/manual-1 namespace=a queue=a", None),
        ('key="x job=a" label.job=a text=job=a param.job=a', None),
        ('job= job=* job=A job<a job="a b"', None),
        ("*", None),
    ],
)
def test_a_filter_gets_the_namespace_only_where_it_names_one_thing(given, completed):
    assert _filters.in_namespace(given, "red") == (completed or given)


async def test_a_filter_reaches_only_the_teams_job_of_that_name(site):
    red = await site.client("red", "editor:red")
    for name in "red/news", "red/other", "blue/news":
        await site.admin.apply_job(name, handler="h", queue=name.partition("/")[0])
        await site.admin.trigger(name)
    assert [job.name async for job in red.list_jobs(filter="job=news")] == ["red/news"]
    assert [run.job async for run in red.list_runs(filter="job=news")] == ["red/news"]
    async with contextlib.aclosing(red.watch_runs(filter="job=news")) as changes:
        assert [run.job for run in (await anext(changes)).runs] == ["red/news"]

    assert (await red.cancel_matching("job=news")).changed_count == 1
    await site.work("red")
    await site.work("blue")
    await site.called(("red", "red/other"), ("blue", "blue/news"))
    assert (await red.retry_matching("job=news")).changed_count == 1
    await site.called(("red", "red/other"), ("blue", "blue/news"), ("red", "red/news"))


async def test_a_filter_that_can_match_nothing_says_why(site, caplog):
    red = await site.client("red", "editor:red")
    for name in "news", "other":
        await red.apply_job(name, handler="h")
    for client, terms, parent, reason in [
        (red, "job=nwes", "", "red/nwes"),
        (red, "job=blue/news", "", "viewer:blue"),
        (red, "job=news", "red/other", "red/news is not in red/other"),
        (red, "namespace=news", "", "viewer:news"),
        (site.admin, "job=news", "", "default/news"),
        (site.admin, "namespace=news", "", "the namespace news has no jobs"),
    ]:
        (warning,) = (await client.cancel_matching(terms, parent)).warnings
        assert reason in warning
    caplog.clear()
    assert not (await red.cancel_matching("job=news namespace=red")).warnings
    assert not [job async for job in red.list_jobs(filter="job=nwes")]
    (logged,) = (each.message for each in caplog.records if each.name == "tocsin.client")
    assert "red/nwes" in logged


async def test_list_undone_takes_a_bare_name_and_refuses_an_unknown_one(site):
    red = await site.client("red", "editor:red")
    worker = Worker(credentials=await site.credential("red-worker", "worker:red"))

    @worker.handler("h")
    async def fail(ctx):
        raise ConnectionError

    await site.serve(worker)
    for name in "bill", "other":
        await red.apply_job(name, handler="h", max_attempts=1)
        await (await red.trigger(name)).wait(timeout=30)
    assert [row.job for row in await red.list_undone("bill")] == ["red/bill"]
    assert len(await red.list_undone("red")) == 2
    for name in "blil", "bill/":
        with pytest.raises(NotAllowed):
            await red.list_undone(name)
    with pytest.raises(NotFound):
        await site.admin.list_undone("bill")
    assert await site.admin.list_undone("bill/") == []


async def test_a_list_takes_a_bare_name_for_a_job_if_the_namespace_is_refused(site):
    client = await site.client("red", "editor:red")
    for name in ("bill", "report"):
        await client.apply_job(name, handler="h")
    run = await client.trigger("bill")
    await client.trigger("report")
    assert [job.name async for job in client.list_jobs("bill")] == ["red/bill"]
    assert [each.name async for each in client.list_runs("bill")] == [run.name]
    async with contextlib.aclosing(client.watch_runs("bill")) as changes:
        assert [each.name for each in (await anext(changes)).runs] == [run.name]
    assert len([job async for job in client.list_jobs("red")]) == 2
    with pytest.raises(NotAllowed, match="viewer:blue"):
        await anext(client.list_runs("blue"))
    with pytest.raises(NotAllowed, match=r'write red/NAME.*Worker\(namespace="red"\)'):
        await client.get_job("default/bill")
