"""No upstream data reaches another namespace, a later team, or a worker that may not serve it."""

import json

import pytest

from tests.support.access import secured
from tests.support.api import config, until
from tocsin.access import AccessPolicy, NamespacePolicy

INPUT = b'{"word":"swordfish"}'
RESULT = b'"marlin"'


async def end_source(teams):
    """Runs `red/source` to its success."""
    await teams.root.trigger("red/source", args=INPUT.decode())
    session = await (await teams.user("worker:red")).work("red", worker_id="source")
    await session.report(items=[{"lease": await session.lease(), "result": RESULT}])
    session.stream.cancel()


async def chain(teams, follower="red/next", queue="red"):
    await teams.root.create("red/source")
    await teams.root.create(follower, handler="next", queue=queue, after=[{"job": "red/source"}])
    await end_source(teams)


async def leased(user, queue):
    """Leases the follower. Returns the fields of its request, and the session that holds it."""
    session = await user.work(queue, handlers=["next"])
    lease = await session.lease()
    return {"run": lease.run, "fencing_token": lease.fencing_token}, session


async def refusal(user, request, reason="UPSTREAM_UNAVAILABLE"):
    """The message with which every kind of read is refused."""
    kinds = {}, {"part": "a"}, {"page_token": ""}
    errors = [await user.error("GetUpstream", **request, **kind) for kind in kinds]
    assert {each.reason for each in errors} == {reason}
    (message,) = {each.message for each in errors}
    return message


def copies(teams):
    runs = teams.server.group.replica.state.runs.values()
    return [run.name for run in runs if run.origin.handover]


async def test_only_the_holder_of_a_live_lease_reads_it(teams):
    await chain(teams)
    holder, other = await teams.user("worker:red"), await teams.user("worker:red")
    request, session = await leased(holder, "red")
    response = await holder.call("GetUpstream", **request)
    assert (response.payload, response.outcomes[0].result) == (INPUT, RESULT)
    await refusal(other, request, "FENCED")
    await refusal(holder, {**request, "fencing_token": request["fencing_token"] - 1}, "FENCED")
    await refusal(await teams.user("editor:red"), request, "PERMISSION_DENIED")
    await session.report(items=[{"lease": request, "error": {"kind": "x"}}])
    await refusal(holder, request, "FENCED")


async def test_another_namespace_gets_no_copy_and_no_answer(teams):
    await chain(teams, "blue/next", "blue")
    worker = await teams.user("worker:blue", "worker:red")
    request, _session = await leased(worker, "blue")
    assert "another namespace" in await refusal(worker, request)
    assert copies(teams) == []


@pytest.mark.parametrize(
    ("is_shared", "roles", "is_allowed"),
    [
        (False, ["worker:pool"], True),
        (True, ["worker:pool"], False),
        (True, ["worker:pool", "worker:red"], True),
    ],
)
async def test_a_worker_of_a_shared_queue_must_also_serve_the_upstream_job(
    teams, is_shared, roles, is_allowed
):
    await teams.policy("red", ["pool", "red"])
    await teams.policy("blue", ["blue", "pool"] if is_shared else ["blue"])
    await chain(teams, queue="pool")
    worker = await teams.user(*roles)
    request, _session = await leased(worker, "pool")
    if is_allowed:
        assert (await worker.call("GetUpstream", **request)).payload == INPUT
    else:
        assert "queue pool is shared" in await refusal(worker, request)


async def offboard(teams):
    await teams.admin.apply_access(AccessPolicy(namespaces=[NamespacePolicy("red")]), offboard=True)
    granted = AccessPolicy(namespaces=[NamespacePolicy("red", ["red"])])
    await teams.admin.apply_access(granted, merge=True, release_runs=True)


async def test_a_later_team_cannot_read_the_copy_of_a_released_follower(teams):
    await chain(teams)
    await offboard(teams)
    worker = await teams.user("worker:red")
    request, _session = await leased(worker, "red")
    assert "before its namespace's offboarding" in await refusal(worker, request)


async def test_a_run_from_before_an_offboarding_passes_nothing_to_a_later_follower(teams):
    await teams.root.create("red/source")
    await teams.root.trigger("red/source", args=INPUT.decode())
    await offboard(teams)
    state = teams.server.group.replica.state
    await until(lambda: teams.server.group.replica.clock.now_ms() > state.time_ms + 1)
    await teams.root.create("red/next", handler="next", after=[{"job": "red/source"}])
    worker = await teams.user("worker:red")
    session = await worker.work("red", worker_id="source", instance_id="source")
    await session.report(items=[{"lease": await session.lease(), "result": RESULT}])
    request, _session = await leased(worker, "red")
    assert copies(teams) == []
    await refusal(worker, request)


async def test_the_payload_of_a_command_is_not_passed(teams):
    command = json.dumps({"command": "echo swordfish"}).encode()
    await teams.root.create("red/source", handler="shell", payload=command)
    await teams.root.create(
        "red/next",
        handler="next",
        after=[{"job": "red/source", "condition": "AFTER_CONDITION_ANY"}],
    )
    await teams.root.call("CancelRuns", names=[await teams.root.trigger("red/source")])
    worker = await teams.user("worker:red")
    request, _session = await leased(worker, "red")
    assert (await worker.call("GetUpstream", **request)).payload == b""


async def test_no_other_read_shows_the_copy(tmp_path):
    settings = config(tmp_path, secured=True, more="archive: {enabled: true}")
    async with secured(settings) as teams:
        await chain(teams)
        request, session = await leased(await teams.user("worker:red"), "red")
        failure = {"lease": request, "error": {"kind": "x"}, "retryable": False}
        await session.report(items=[failure])
        assert copies(teams) == [request["run"]]
        reads = [
            ("GetRun", {"name": request["run"], "with_archived": True}),
            ("ListRuns", {"parent": "red/next", "with_archived": True}),
            ("ExportRuns", {"parent": "red/next"}),
            ("WatchRuns", {"parent": "red/next"}),
        ]
        for user in await teams.user("viewer:red"), teams.root:
            shown = b""
            for method, fields in reads:
                shown += (await user.call(method, **fields)).SerializeToString()
            assert request["run"].encode() in shown
            assert b"swordfish" not in shown
            assert b"marlin" not in shown
        run = (await teams.root.call("GetRun", name=request["run"], with_payload=True)).run
        assert run.payload == b""


@pytest.mark.parametrize(
    "fields", [{"part": ""}, {"part": "x" * 129}, {"page_token": "1 1"}, {"run": "a b"}]
)
async def test_a_malformed_request_is_refused(teams, fields):
    request = {"run": "red/next/x", "fencing_token": 1, **fields}
    error = await (await teams.user("worker:red")).error("GetUpstream", **request)
    assert error.reason == "FIELD_INVALID"
