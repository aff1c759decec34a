"""A client's trigger stream lasts, but its triggers have only the rights of the present token."""

import json

import pytest
from grpc.aio import AioRpcError

from tests.service.access.test_earlier_runs import JOB, fail, state_of
from tests.service.access.test_returning_grants import slip
from tests.support.access import teams
from tests.support.api import until
from tocsin import AsyncClient, Job, NotAllowed, Param, RetryPolicy
from tocsin._transport import credentials
from tocsin.client import _trigger_stream
from tocsin.v1.run_pb2 import Run
from tocsin_node.service.status import from_status

__all__ = ["teams"]


@pytest.fixture
async def app(teams, tmp_path, monkeypatch):
    """A client with an open stream, its token, and a function that replaces that in its file."""
    monkeypatch.setattr(credentials, "POLL_S", 0)
    monkeypatch.setattr(_trigger_stream, "RECENT_S", 3600)
    monkeypatch.setattr(_trigger_stream, "IDLE_S", 3600)
    path = tmp_path / "app.cred"

    async def use(name, role):
        issued = await teams.admin.create_token(name, [role])
        content = json.loads(teams.cluster.admin_file.read_text()) | {"token": issued.secret}
        path.write_text(json.dumps(content))
        path.chmod(0o600)
        return issued.token

    await teams.admin.apply_job(Job(name="red/report", handler="h", queue="red"))
    token = await use("old", "operator:red")
    async with AsyncClient(credentials=path) as client:
        await client.trigger("red/report", request_id="call")
        await client.trigger("red/report", request_id="streamed")
        assert client._triggers._batchers
        yield client, token, use


async def triggers_of(teams):
    events = [each async for each in teams.admin.access_log() if "manual-" in each.target]
    return {each.target.rpartition("manual-")[2]: (each.principal, each.action) for each in events}


async def test_a_revoked_token_triggers_nothing_more(teams, app):
    client, token, _ = app
    await teams.admin.revoke_token(token.id)
    with pytest.raises(NotAllowed):
        await client.trigger("red/report", request_id="late")
    assert (await triggers_of(teams)).keys() == {"call", "streamed"}


async def test_a_new_credential_takes_effect_on_an_open_stream(teams, app):
    client, _, use = app
    await use("new", "operator:red")
    await client.trigger("red/report", request_id="renewed")
    await use("reader", "viewer:red")
    with pytest.raises(NotAllowed):
        await client.trigger("red/report", request_id="denied")
    assert await triggers_of(teams) == {
        "call": ("old", "TriggerJob"),
        "streamed": ("old", "TriggerJob"),
        "renewed": ("new", "TriggerJob"),
    }


async def answers(user, **fields):
    """What a single call and the stream answer to one trigger: a run, or an error's reason."""
    try:
        single = (await user.call("TriggerJobLater", **fields)).run
    except AioRpcError:
        single = (await user.error("TriggerJobLater", **fields)).reason
    response = await user.call("StreamTriggers", seq=1, triggers=[fields])
    assert "secret-payload" not in str(response)
    (result,) = response.results
    return single, result.run if result.HasField("run") else from_status(result.status).reason


@pytest.mark.parametrize("is_same_team", [False, True])
async def test_a_repeat_on_the_stream_hides_an_earlier_run_like_a_single_call(teams, is_same_team):
    user = await teams.user("editor:red")
    await user.create(JOB)
    timer = {"name": JOB, "key": "ann", "delay": {"seconds": 3600}, "keep_existing": True}
    first = {**timer, "request_id": "first", "payload_override": b"secret-payload"}
    earlier = (await user.call("TriggerJobLater", **first)).run
    await slip(teams, adds_token=not is_same_team)

    repeats = await answers(user, **first)
    new = {**timer, "request_id": "second"}
    (result,) = (await user.call("StreamTriggers", seq=1, triggers=[new])).results
    if is_same_team:
        bare = {"name": earlier.name, "key": "ann", "state": earlier.state}
        bare["due_time"] = earlier.due_time
        assert repeats == (Run(**bare, repeated=True),) * 2
        assert result.run == Run(**bare, kept=True)
        assert await answers(user, **new) == (Run(**bare, kept=True, repeated=True),) * 2
    else:
        assert repeats == ("REQUEST_ID_REUSED",) * 2
        assert (result.run.name, result.run.kept) == (f"{JOB}/manual-second", False)
        assert earlier.name not in str(result)


async def test_the_stream_does_not_name_a_hidden_run_that_holds_the_key(teams):
    user, line = await teams.user("editor:red"), Param("line", default="a")
    order = {"overlap_policy": "IN_ORDER", "concurrency_key": "l-{{param.line}}", "params": [line]}
    once = RetryPolicy(max_attempts=1)
    await teams.admin.apply_job(Job(name=JOB, handler="h", queue="red", retry_policy=once, **order))
    holder = await user.trigger(JOB)
    await fail(await teams.root.work("red", features=["params"]))
    await until(lambda: state_of(teams).lines.holders)
    await slip(teams)
    for run in await answers(user, name=JOB, request_id="next", delay={"seconds": 1}):
        assert (run.name, holder in str(run)) == (f"{JOB}/manual-next", False)
    for run in await answers(teams.root, name=JOB, request_id="admin", delay={"seconds": 1}):
        assert run.blocked_by == holder
