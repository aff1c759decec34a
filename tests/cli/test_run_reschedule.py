"""`tocsin run reschedule`, on an in-process cluster."""

import json


async def test_a_delayed_run_is_moved_and_started(team):
    await team.create("remind")
    run = await team.client.trigger("remind", delay="1h", request_id="order-7")
    command = "run reschedule remind/manual-order-7"
    assert json.loads(team.tocsin(f"{command} --delay 3h -o json").stdout)["name"] == run.name
    await team.cluster.advance(7_200)
    assert team.started == []
    assert f"{run.name} is due at" in team.tocsin(f"{command} --now").stdout
    await team.cluster.advance(1)
    assert team.started == ["remind"]
    assert "has already ended" in team.tocsin(f"{command} --now", exit_code=4).stderr
    for options in ("", "--now --delay 1h", "--at 2027-01-01T07:00"):
        team.tocsin(f"{command} {options}", exit_code=2)
