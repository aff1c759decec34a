"""Operators set parameters, editors merge into the payload, and viewers see no run's input."""

from tocsin import Job, Param


async def test_roles(teams):
    job = Job(name="red/j", handler="h", queue="red", payload=b'{"a": 1}', params=[Param("who")])
    await teams.admin.create_job(job)
    viewer, operator, editor = [
        await teams.user(f"{role}:red") for role in ("viewer", "operator", "editor")
    ]
    trigger = {"name": "red/j", "params": {"who": "acme"}}
    run = (await operator.call("TriggerJob", request_id="a", **trigger)).run
    for more in ({"args": '{"a": 2}'}, {"env": {"A": "1"}}):
        denied = await operator.error("TriggerJob", request_id="b", **trigger, **more)
        assert denied.reason == "PERMISSION_DENIED"
    await editor.call("TriggerJob", request_id="b", args='{"a": 2}', **trigger)
    shown = (await operator.call("GetRun", name=run.name, with_payload=True)).run
    assert (dict(shown.params), shown.payload) == ({"who": "acme"}, b'{"a": 1}')
    hidden = (await viewer.call("GetRun", name=run.name, with_payload=True)).run
    assert (dict(hidden.params), hidden.payload) == ({}, b"")
    assert "acme" not in str(await viewer.call("ListRuns", parent="red"))
