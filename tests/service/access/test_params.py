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


async def test_a_filter_does_not_reveal_a_value_to_a_viewer(teams):
    for team in ("red", "blue"):
        job = Job(name=f"{team}/j", handler="h", queue=team, params=[Param("who")])
        await teams.admin.create_job(job)
        run = await teams.admin.trigger(job.name, params={"who": "acme"})
        await teams.admin.cancel_runs([run.name])
    user = await teams.user("viewer:red", "operator:blue")
    for method in ("ListRuns", "ExportRuns"):
        found = await user.call(method, filter="param.who=acme")
        assert [run.name.partition("/")[0] for run in found.runs] == ["blue"]
        for value in ("acme", "other"):
            denied = await user.error(method, parent="red/j", filter=f"param.who={value}")
            assert denied.reason == "PERMISSION_DENIED"
