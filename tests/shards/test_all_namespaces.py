"""A subscription to all namespaces on a secured cluster with shards."""

import asyncio
import contextlib
from dataclasses import replace

import pytest
from click.testing import CliRunner

from tests.support.api import until
from tests.support.shards import sharded
from tocsin import Job, Notify, Permanent, Worker
from tocsin._transport import credentials
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.cli import cli
from tocsin.errors import FailedPrecondition, NotAllowed
from tocsin.v1 import overview_pb2
from tocsin_node.core.command import RelayEvents
from tocsin_node.core.rules.events import notifications
from tocsin_node.leader import incidents
from tocsin_node.service.problems import reminders
from tocsin_node.shards.copies import receiver, wiring

ALL = Job(name="admin/all", handler="send", queue="alerts", notify=Notify(all_namespaces=True))


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(receiver, "ASK_TIMEOUT_S", 10)
    monkeypatch.setattr(wiring, "GRANT_WAIT_S", 20)


def grant(namespace, *queues):
    return AccessPolicy(namespaces=[NamespacePolicy(namespace, queues)])


async def add_team(cluster, admin, name, shard):
    await admin.apply_access(grant(name, "work"), merge=True)
    await cluster.place(name, shard)
    await admin.create_job(Job(name=f"{name}/job", handler="work", queue="work"))


@contextlib.asynccontextmanager
async def working(cluster):
    """Serves both queues. Yields the events received, and the jobs that succeed."""
    events, healthy = [], set()
    addresses = list(cluster.config.api_addresses().values())
    worker = Worker(addresses, queues=["work", "alerts"], credentials=cluster.shards[0].admin_file)

    @worker.handler
    async def work(ctx):
        if ctx.job not in healthy:
            raise Permanent("secret")

    @worker.handler
    async def send(ctx):
        events.append((ctx.event.kind.lower(), ctx.event.job))

    serving = asyncio.create_task(worker.serve())
    try:
        yield events, healthy
    finally:
        worker.drain()
        await serving


async def run(admin, job):
    started = await admin.trigger(job)
    await started.wait(30)


async def test_a_recovery_reaches_the_earlier_owner_of_a_moved_job(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await add_team(cluster, admin, "a", 1)
        job, labels = Job(name="a/owned", handler="work", queue="work"), {"owner": "pay"}
        await admin.apply_job(replace(job, labels=labels))
        notify = Notify(all_namespaces=True, labels=labels, include_labels=True)
        await admin.create_job(replace(ALL, notify=notify))
        async with working(cluster) as (events, healthy):
            await run(admin, "a/job")
            await run(admin, job.name)
            await until(lambda: events)
            assert [each.event.labels async for each in admin.list_runs(ALL.name)] == [labels]
            await admin.apply_job(job)
            await admin.wait_for_move(await admin.move_namespaces(["a"], to=0))
            healthy.add(job.name)
            await admin.repair_undone(job.name)
            await until(lambda: len(events) == 2)
        assert events == [("dead_letter", job.name), ("recovered", job.name)]


async def test_events_of_new_shards_and_moved_namespaces_arrive_once(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await add_team(cluster, admin, "a", 1)
        await admin.create_job(replace(ALL, notify=Notify(after_failures=1, all_namespaces=True)))
        with pytest.raises(FailedPrecondition, match="stays in the home shard"):
            await admin.move_namespaces(["admin"], to=1)
        await add_team(cluster, admin, "b", await cluster.add_shard())
        async with working(cluster) as (events, healthy):
            for job in "a/job", "b/job", "a/job":
                await run(admin, job)
            await admin.wait_for_move(await admin.move_namespaces(["a"], to=2))
            healthy.add("a/job")
            await admin.repair_undone("a/job")
            await until(lambda: len(events) >= 3)
            expected = [("dead_letter", "a/job"), ("dead_letter", "b/job"), ("recovered", "a/job")]
            assert sorted(events) == expected

            await admin.pause_job("admin/all", hold=False)
            await add_team(cluster, admin, "c", 1)
            await run(admin, "c/job")
            assert not (await cluster.state(1)).relay.outbox
            assert len([each async for each in admin.list_runs("admin/all")]) == 3
            await admin.resume_job("admin/all")
            await until(lambda: len(events) >= 4)
            assert events[3:] == [("dead_letter", "c/job")]

            await admin.delete_job("admin/all", cancel_active_runs=True)
            for shard in cluster.shards:
                assert not (await cluster.state(shard)).subscriptions


async def test_another_shard_reminds_of_its_jobs_until_the_subscription_is_deleted(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("tocsin_node.core.rules.events.reminders.DAY_MS", 200)
    for name in "LOOK_MS", "SETTLE_MS":
        monkeypatch.setattr(reminders, name, 100)
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await add_team(cluster, admin, "a", 1)
        await admin.create_job(ALL)
        async with working(cluster) as (events, _):
            await run(admin, "a/job")
            await until(lambda: ("reminder", ALL.name) in events)
        sent = [each.event async for each in admin.list_runs(ALL.name)]
        assert {(*each.problem_jobs,) for each in sent if each.kind == "REMINDER"} == {("a/job",)}

        await admin.delete_job(ALL.name, cancel_active_runs=True)
        state = await cluster.state(1)
        await until(lambda: not state.reminder_days)


async def test_events_wait_for_home_and_those_without_room_are_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(notifications, "OUTBOX_MAX", 2)
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await add_team(cluster, admin, "a", 1)
        await admin.create_job(ALL)
        shard = await cluster.leader(1)
        peers, execute = shard.shards.peers, shard.shards.peers.execute
        is_open = asyncio.Event()

        async def late_and_twice(target, command, **options):
            if isinstance(command, RelayEvents):
                await is_open.wait()
                await execute(target, command, **options)
            return await execute(target, command, **options)

        monkeypatch.setattr(peers, "execute", late_and_twice)
        async with working(cluster):
            for _ in range(3):
                await run(admin, "a/job")
            is_open.set()
            await until(lambda: not shard.group.replica.state.relay.outbox)
        assert len([each async for each in admin.list_runs("admin/all")]) == 2
        assert (await admin.get_job("admin/all")).dropped_event_count == 1


async def test_a_blockage_in_another_shard_is_reported_after_a_resume(tmp_path, monkeypatch):
    monkeypatch.setattr(incidents, "LASTS_MS", 0)
    monkeypatch.setattr(incidents, "GONE_MS", 0)
    monkeypatch.setattr(incidents, "LOOK_MS", 50)
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await add_team(cluster, admin, "a", 1)
        await admin.create_job(replace(ALL, notify=Notify(["DEAD_LETTER"], all_namespaces=True)))
        async with working(cluster) as (events, healthy):
            healthy.add("a/job")
            await run(admin, "a/job")  # the worker has connected, so its absence is no incident
            notify = Notify(["BLOCKED", "UNBLOCKED"], all_namespaces=True)
            await admin.apply_job(replace(ALL, notify=notify))
            await admin.pause_job("admin/all", hold=False)
            shard = await cluster.leader(1)
            await until(lambda: shard.group.replica.state.subscription("admin/all").paused)
            await admin.pause_queue("work")
            await admin.trigger("a/job")
            assert not shard.group.replica.state.incidents.rows()
            await admin.resume_job("admin/all")
            await until(lambda: events)
            await admin.resume_queue("work")
            await until(lambda: len(events) >= 2)
        assert events == [("blocked", "a/job"), ("unblocked", "a/job")]


async def test_only_admins_see_it_and_no_team_gets_its_queue(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await add_team(cluster, admin, "a", 1)
        token = await admin.create_token("everywhere", ["editor:*"])
        path = tmp_path / "everywhere.cred"
        root = credentials.read(cluster.shards[0].admin_file)
        credentials.write(path, replace(root, token=token.secret))
        async with cluster.client(credentials=path) as editor:
            with pytest.raises(NotAllowed, match="needs the role admin"):
                await editor.create_job(ALL)
            for validate_only in True, False:
                with pytest.raises(NotAllowed, match="granted to namespace a"):
                    await admin.create_job(replace(ALL, queue="work"), validate_only=validate_only)
            await admin.create_job(ALL)
            delivery = (await admin.trigger("admin/all")).name
            own = (await admin.trigger("a/job")).name
            for call in (
                editor.get_job("admin/all"),
                editor.get_run(delivery),
                editor.pause_job("admin/all", hold=False),
            ):
                with pytest.raises(NotAllowed, match="needs the role admin"):
                    await call
            assert [job.name async for job in editor.list_jobs()] == ["a/job"]
            assert [each.name async for each in editor.list_runs()] == [own]
            assert [job for each in await editor.list_problems() for job in each.jobs] == ["a/job"]
            request = overview_pb2.SearchJobsRequest()
            found = await editor._pool.call(lambda s: s.overview.SearchJobs, request, within=30)
            assert [each.job.name for each in found.matches] == ["a/job"]
            await admin.cancel_runs([delivery])
            await admin.cancel_runs([own])
            pages = [page async for page in editor.export_runs()]
            assert [each.name for page in pages for each in page.runs] == [own]
            async with contextlib.aclosing(editor.watch_runs()) as watch:
                async for changes in watch:
                    assert delivery not in repr(changes)
                    if own in repr(changes):
                        break
        with pytest.raises(NotAllowed, match="queue alerts cannot be granted to namespace a"):
            await admin.apply_access(grant("a", "alerts"), merge=True)
        with pytest.raises(NotAllowed, match="only for admins"):
            await admin.create_token("nosy", ["viewer:admin"])

        def tocsin(words):
            return CliRunner().invoke(
                cli, [*words.split(), "--credentials", str(cluster.shards[0].admin_file)]
            )

        await admin.apply_access(grant("a", "notifications"), merge=True)
        words = "notification create chat --all-namespaces --destination team"
        assert (await asyncio.to_thread(tocsin, words)).exit_code == 0
        assert (await admin.get_job("admin/chat")).queue == "admin-notifications"


async def test_a_viewer_of_all_namespaces_gets_no_figures_of_the_closed_one(tmp_path):
    async def shown(client):
        groups = await client.list_problems()
        return {
            "limits": sorted([each.name async for each in client.list_queues("NAMESPACE")]),
            "usage": sorted([each.name async for each in client.list_usage()]),
            "pauses": sorted(
                {each.problem.subject for each in groups if each.problem.cause != "no_sender"}
            ),
            "senders": [each.problem.cause for each in groups if each.problem.cause == "no_sender"],
        }

    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await add_team(cluster, admin, "a", 1)
        await admin.create_job(ALL)
        for namespace in "a", "admin":
            await admin.pause_queue(namespace, kind="NAMESPACE")
        root = credentials.read(cluster.shards[0].admin_file)

        async def client_with(name, *roles):
            token = await admin.create_token(name, roles)
            credentials.write(path := tmp_path / f"{name}.cred", replace(root, token=token.secret))
            return cluster.client(credentials=path)

        async with await client_with("both", "viewer:*", "monitor") as monitor:
            both = ["a", "admin"]
            senders = ["no_sender"]
            everything = {"limits": both, "usage": both, "pauses": both, "senders": senders}
            assert await shown(admin) == await shown(monitor) == everything
            assert (await monitor.get_queue("admin", "NAMESPACE")).paused
            assert (await monitor.get_usage("admin")).by_name["jobs"].used == 1
        async with await client_with("viewer", "viewer:*") as viewer:
            own = {"limits": ["a"], "usage": ["a"], "pauses": ["a"], "senders": []}
            assert await shown(viewer) == own
            with pytest.raises(NotAllowed, match="needs the role admin"):
                await viewer.get_queue("admin", "NAMESPACE")
            with pytest.raises(NotAllowed, match="needs the role admin"):
                await viewer.get_usage("admin")
            with pytest.raises(NotAllowed, match="needs the role admin"):
                await viewer.list_problems("admin")


async def test_apply_names_every_missing_grant_and_role(tmp_path):
    async with sharded(tmp_path, secured=True) as cluster, cluster.client() as admin:
        await add_team(cluster, admin, "a", 1)
        await add_team(cluster, admin, "b", 0)
        token = await admin.create_token("deploy", ["editor:a", "editor:b"])
        root, path = credentials.read(cluster.shards[0].admin_file), tmp_path / "deploy.cred"
        credentials.write(path, replace(root, token=token.secret))
        (file := tmp_path / "jobs.yaml").write_text(
            "{job: a/fine, handler: h, queue: work}\n---\n"
            "{job: a/one, handler: h, queue: q1, after: [x/job, y/job],"
            " labels: {tocsin.intended: after-each}}\n---\n"
            "{job: b/two, handler: h, queue: q2}\n---\n"
            "{job: b/three, handler: h, queue: work, exclude: [missing]}\n"
        )
        for command in "apply", "diff":
            words = ["job", command, "-f", str(file), "--credentials", str(path)]
            done = await asyncio.to_thread(CliRunner().invoke, cli, words)
            assert done.exit_code == 6
            one, two, three = (line for line in done.stderr.splitlines() if "jobs.yaml" in line)
            assert all(each in one for each in ("a/one", "viewer:x", "viewer:y", "a --queue q1"))
            assert all(each in two for each in ("b/two", "tocsin access grant b --queue q2"))
            assert all(each in three for each in ("b/three", "no calendar b/missing"))
        assert sorted([job.name async for job in admin.list_jobs()]) == ["a/job", "b/job"]
