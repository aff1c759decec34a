"""Two teams cannot read, change, trigger or complete each other's work."""

import asyncio

import pytest
from google.rpc.code_pb2 import OK, PERMISSION_DENIED

from tests.support.access import greeting
from tests.support.api import until
from tocsin.access import AccessPolicy, Principal
from tocsin.v1 import job_pb2, queue_pb2, run_pb2, worker_pb2
from tocsin_node.core.batch import Grants
from tocsin_node.service._pages import encode_token


@pytest.fixture
async def red(teams):
    """Red's editor. Each team has a calendar, and a job with one waiting run."""
    for team in ("red", "blue"):
        await teams.root.create(f"{team}/job", payload=b"private")
        await teams.root.trigger(f"{team}/job", request_id="1")
        await teams.root.call("CreateCalendar", calendar={"name": f"{team}/days"})
    return await teams.user("editor:red", name="ann")


async def test_lists_and_watches_show_only_permitted_namespaces(teams, red):
    await teams.root.create("blue/next", after=[{"job": "red/job"}])
    sessions = [await teams.root.work(team, instance_id=team) for team in ("red", "blue")]
    for method, fields in (
        *((name, {}) for name in ("ListJobs", "ListRuns", "WatchRuns", "AuditJobs")),
        *((name, {}) for name in ("ListCalendars", "ListQueues", "ListWorkers")),
        ("ListQueues", {"kind": queue_pb2.QUEUE_KIND_NAMESPACE}),
        ("GetJob", {"name": "red/job"}),
        (
            "AuditJobs",
            {"page_token": encode_token((0, "blue/job"), "AuditJobs", "", "None", "None")},
        ),
    ):
        text = str(await red.call(method, **fields))
        assert ('"red' in text, "blue" in text) == (True, False), method
        assert "blue" in str(await teams.root.call(method, **fields)), method
    assert not any(each.stream.done() for each in sessions)


async def test_counts_and_sweeps_cover_only_permitted_namespaces(teams, red):
    await teams.policy("red", ["red", "blue"])
    status = await red.call("GetStatus")
    assert (status.job_count, status.active_run_count, status.leader_id) == (1, 1, "n1")
    assert (await red.call("GetQueue", name="blue")).queue.waiting_run_count == 0
    monitor = await teams.user("monitor")
    assert (await monitor.call("GetQueue", name="blue")).queue.waiting_run_count == 1
    assert (await monitor.call("GetStatus")).job_count == 2

    mixed = await teams.user("operator:red", "viewer:blue")
    assert (await mixed.call("CancelRuns", filter="*")).changed_count == 1
    assert (await mixed.run("blue/job/manual-1")).state == run_pb2.RUN_STATE_PENDING
    await teams.root.call("CancelRuns", filter="*")
    assert (await mixed.call("RetryRuns", filter="*")).changed_count == 1


async def test_each_item_is_checked_before_lookup_and_replay(red):
    names = ["red/job", "blue/job", "blue/missing"]
    triggers = [{"name": name, "request_id": "1"} for name in names]
    definition = job_pb2.Job(handler="h", queue="red").SerializeToString()
    for method, fields in (
        ("TriggerJobs", {"triggers": triggers}),
        ("StreamTriggers", {"triggers": triggers}),
        (
            "ApplyJobs",
            {"jobs": [{"name": n, "handler": "h", "queue": n.split("/")[0]} for n in names]},
        ),
        (
            "ApplyJobs",
            {"columns": {"names": names, "definitions": [definition], "places": [0] * 3}},
        ),
    ):
        results = (await red.call(method, **fields)).results
        assert [each.status.code for each in results] == [OK, PERMISSION_DENIED, PERMISSION_DENIED]
        assert "needs the role" in results[1].status.message


async def test_subscribing_to_alarms_needs_admin(teams, red):
    job = {"name": "red/alarms", "handler": "h", "queue": "red"}
    job["notify"] = {"events": ["EVENT_KIND_ALARM_CLEARED"]}
    for method, fields in (("CreateJob", {}), ("UpdateJob", {"allow_missing": True})):
        assert (await red.error(method, job=job, **fields)).detail == {"role": "admin"}
    (result,) = (await red.call("ApplyJobs", jobs=[job])).results
    assert "to subscribe to cluster alarms" in result.status.message
    await (await teams.user("admin")).call("CreateJob", job=job)


async def test_overriding_a_payload_needs_editor(teams, red):
    operator = await teams.user("operator:red")
    await operator.trigger("red/job")
    await red.trigger("red/job", payload_override=b"")
    error = await operator.error("TriggerJob", name="red/job", payload_override=b"")
    assert error.detail == {"role": "editor:red"}


async def test_a_dependency_needs_viewer_on_the_upstream(teams, red):
    job = {"name": "red/next", "handler": "h", "queue": "red", "after": [{"job": "blue/job"}]}
    for method in ("CreateJob", "UpdateJob"):
        assert (await red.error(method, job=job)).detail == {"role": "viewer:blue"}
    assert (await red.call("ApplyJobs", jobs=[job])).results[0].status.code == PERMISSION_DENIED
    ann = Principal("ann", ["editor:red", "viewer:blue"])
    await teams.admin.apply_access(AccessPolicy(principals=[ann]))
    await red.call("CreateJob", job=job)


async def test_jobs_and_workers_cannot_use_another_teams_queue(teams, red):
    job = {"name": "red/job", "handler": "h", "queue": "blue"}
    for method in ("CreateJob", "UpdateJob"):
        assert "not granted" in (await red.error(method, job=job)).message
    assert (await red.call("ApplyJobs", jobs=[job])).results[0].status.code == PERMISSION_DENIED
    worker = await teams.user("worker:red")
    for queues, role in ((["red", "blue"], "worker:blue"), (["red", "default"], "worker:default")):
        error = await worker.error("Session", hello=greeting("red", queues=queues))
        assert error.detail == {"role": role}
        assert "--queue red" in error.message


async def test_runs_wait_while_their_queue_is_withdrawn(teams, red, monkeypatch):
    replica, proposed = teams.server.group.replica, []
    await red.create("red/tick", schedules=[{"every": {"seconds": 1}}])
    await teams.policy("red", [])
    execute = replica.execute_many
    monkeypatch.setattr(
        replica, "execute_many", lambda batch, **k: proposed.extend(batch) or execute(batch, **k)
    )
    session = await (await teams.user("worker:red")).work("red")
    await until(lambda: replica.state.pending.get("red/tick", ()))
    await asyncio.sleep(0.2)
    assert not [each for each in proposed if isinstance(each, Grants)]
    assert "queue red is not granted" in (await teams.root.run("red/job/manual-1")).state_reason
    await teams.policy("red", ["red"])
    await session.lease()
    await until(lambda: len(replica.state.leases) == 2)


@pytest.mark.parametrize("queue", ["red", "blue"])
async def test_a_lease_belongs_to_its_principal(teams, red, queue):
    owner = await (await teams.user("worker:blue", name="owner")).work("blue")
    lease = await owner.lease()
    (listed,) = (await teams.root.call("ListWorkers")).workers
    assert listed.instance_id == "owner/i"
    other = await teams.user(f"worker:{queue}")
    for instance_id in ("i", listed.instance_id):
        await other.work(queue, instance_id=instance_id)
        session = await other.work(queue, instance_id=instance_id, held=[lease])
        assert list(session.welcome.lost) == [lease]
    unknown = worker_pb2.COMPLETION_OUTCOME_RUN_NOT_FOUND
    for outcome in ({"result": b""}, {"error": {}}, {"released": True}, {"cancelled": True}):
        assert await session.report(items=[{"lease": lease, **outcome}]) == unknown
    for token in (lease.fencing_token, lease.fencing_token + 1_000):
        assert (
            await session.report(successes={"runs": [lease.run], "fencing_tokens": [token]})
            == unknown
        )
    await session.send(checkpoints={"items": [{"lease": lease, "data": b"x"}]})
    assert (await session.next("checkpoint_acks")).items[0].outcome == unknown
    fence = {"resource": "blue/db", "run": lease.run, "fencing_token": lease.fencing_token}
    assert (await other.error("AdvanceFence", **fence)).reason == "FENCED"
    assert (await teams.root.run(lease.run)).revision == lease.fencing_token

    rotated = await (await teams.user(name="owner")).work("blue", held=[lease])
    for outcome in (
        worker_pb2.COMPLETION_OUTCOME_APPLIED,
        worker_pb2.COMPLETION_OUTCOME_ALREADY_APPLIED,
    ):
        assert await rotated.report(items=[{"lease": lease, "result": b""}]) == outcome


async def test_fences_need_the_namespace_or_a_granted_prefix(teams, red):
    worker = await teams.user("worker:red")
    session = await worker.work("red")
    lease = await session.lease()
    held = {"run": lease.run, "fencing_token": lease.fencing_token}
    await worker.call("AdvanceFence", resource="red/db", **held)
    for resource in ("blue/db", "redder/db", "s3/a"):
        error = await worker.error("AdvanceFence", resource=resource, **held)
        assert error.reason == "PERMISSION_DENIED"
    await teams.policy("red", ["red"], ["s3/"])
    await worker.call("AdvanceFence", resource="s3/a", **held)
    for user in (red, worker, teams.root):
        assert (await user.call("GetFence", resource="s3/a")).fence.run == lease.run
    await teams.policy("red", ["red"])
    assert [each.fence_prefixes for each in (await teams.admin.plan_access()).namespaces] == [
        ("s3/a",)
    ]


async def test_request_ids_are_scoped_and_survive_a_token_rotation(teams, red):
    blue, rotated = await teams.user("editor:blue"), await teams.user(name="ann")
    for user in (red, blue, rotated):
        assert (await user.call("CancelRuns", filter="*", request_id="all")).changed_count == 1
    colleague = await teams.user("editor:red")
    for user, name in (
        (red, "red/job"),
        (blue, "blue/job"),
        (rotated, "red/job"),
        (colleague, "red/job"),
    ):
        await user.call("DeleteJob", name=name, request_id="same")
    assert (
        await red.error("DeleteJob", name="red/b", request_id="same")
    ).reason == "REQUEST_ID_REUSED"


@pytest.mark.parametrize(
    "outcome", [{"result": b"private"}, {"error": {"kind": "Boom", "message": "private"}}]
)
async def test_viewers_see_no_payloads_or_output(teams, outcome):
    at = {"seconds": 1_700_000_000}
    await teams.root.create(
        "red/alert", handler="other", notify={"events": [run_pb2.EVENT_KIND_DEAD_LETTER]}
    )
    await teams.root.create("red/job", payload=b"private", schedules=[{"at": at}])
    session = await teams.root.work("red")
    lease = await session.lease()
    await session.report(items=[{"lease": lease, **outcome}])
    viewer, operator = await teams.user("viewer:*", "editor:blue"), await teams.user("operator:red")
    calls = {
        "GetJob": {"name": "red/job"},
        "GetRun": {"name": lease.run},
        "ListJobs": {},
        "ListRuns": {},
        "ExportRuns": {},
        "WatchRuns": {},
    }
    if "error" in outcome:
        calls["ExplainOccurrence"] = {"name": "red/job", "time": at}
        assert (await viewer.run(lease.run)).attempts[0].error.kind == "Boom"
    for method, fields in calls.items():
        assert "private" in str(await operator.call(method, **fields)), method
        assert "private" not in str(await viewer.call(method, **fields)), method
