"""A client's trigger stream lasts, but its triggers have only the rights of the present token."""

import json

import pytest

from tests.support.access import teams
from tocsin import AsyncClient, Job, NotAllowed
from tocsin._transport import credentials
from tocsin.client import _trigger_stream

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
