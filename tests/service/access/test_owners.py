"""An owner manages its team's tokens, and gains nothing outside its namespace."""

import asyncio
import json
from datetime import UTC, datetime, timedelta

import pytest
from click.testing import CliRunner

from tests.support.access import end_of
from tocsin import AsyncClient
from tocsin.access import AccessPolicy, NamespacePolicy, Principal
from tocsin.cli import cli
from tocsin.client._access import generate_token
from tocsin.errors import InvalidArgument, NotAllowed, NotFound
from tocsin_node.core import command as c
from tocsin_node.service.access.caller import Caller


@pytest.fixture
async def owner_file(teams, tmp_path):
    secret = (await teams.user("owner:red", name="ann")).secret
    path = tmp_path / "ann.cred"
    path.touch(0o600)
    path.write_text(
        json.dumps(json.loads(teams.cluster.admin_file.read_text()) | {"token": secret})
    )
    return path


@pytest.fixture
async def owner(owner_file):
    async with AsyncClient(credentials=owner_file) as client:
        yield client


async def run(credentials, line):
    arguments = [*line.split(), "--credentials", str(credentials)]
    return await asyncio.to_thread(CliRunner().invoke, cli, arguments)


async def roles_of(teams, secret):
    return list((await teams.holder(secret).call("WhoAmI")).principal.roles)


async def test_an_owner_creates_lists_and_revokes_with_the_cli(owner_file, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    created = await run(owner_file, "token create red:ci --role editor:red --role worker:red")
    assert created.exit_code == 0, created.output
    me = json.loads((await run("red-ci.cred", "whoami -o json")).stdout)
    assert me["principal"] == {"name": "red:ci", "roles": ["editor:red", "worker:red"]}
    left = datetime.fromisoformat(me["expireTime"]) - datetime.now(UTC)
    assert timedelta(days=89) < left <= timedelta(days=90)
    assert (await run(owner_file, "token list -o name")).stdout.split() == [me["tokenId"]]
    assert (await run(owner_file, "token create red:ci --file next.cred")).exit_code == 0
    assert (await run(owner_file, f"token revoke {me['tokenId']}")).exit_code == 0
    assert (await run("red-ci.cred", "whoami")).exit_code == 6
    assert (await run("next.cred", "token create red:more --role viewer:red")).exit_code == 6
    unnamed = await run(owner_file, "token create ci --role editor:red")
    assert (unnamed.exit_code, "NAMESPACE:name" in unnamed.stderr) == (6, True)
    assert not (tmp_path / "ci.cred").exists()


async def test_an_owner_manages_only_the_principals_of_its_namespace(teams, owner):
    others = [await teams.user("viewer:red", name="bob"), await teams.user(name="blue:ci")]
    await teams.user(name="red-2:ci")
    before = await teams.admin.get_access()
    for name in ("ann", "bob", "new", "root", "red", "blue:ci", "red-2:ci", ":red", "*:ci"):
        with pytest.raises(NotAllowed):
            await owner.create_token(name)
    for token_id in (*(each.token_id for each in others), (await teams.admin.whoami()).token_id):
        with pytest.raises(NotFound, match="namespaces that ann owns"):
            await owner.revoke_token(token_id)
    own = AccessPolicy([Principal("red:ci")])
    for policy, options in (
        (own, {"prune": True}),
        (own, {"reinstate": True}),
        (AccessPolicy(namespaces=[NamespacePolicy("red", ["blue"])]), {"merge": True}),
        (AccessPolicy([Principal("red:ci"), Principal("blue:ci")]), {}),
        (AccessPolicy([Principal(f"red:{n}") for n in range(101)]), {}),
    ):
        for validate_only in (True, False):
            with pytest.raises(NotAllowed):
                await owner.apply_access(policy, validate_only=validate_only, **options)
    with pytest.raises(InvalidArgument):
        await owner.apply_access(AccessPolicy(own.principals, tokens=[generate_token("ann").token]))
    assert await teams.admin.get_access() == before
    assert await owner.get_access() == AccessPolicy((), (NamespacePolicy("red", ("red",), ()),), ())


async def test_no_owner_can_name_a_principal_of_single_sign_on(teams):
    user = await teams.user("owner:oidc", "owner:*")
    error = await user.error("ApplyAccess", principals=[{"name": "oidc:0123abcd"}])
    assert error.reason == "PERMISSION_DENIED"


async def test_nobody_can_give_a_team_principal_another_role(teams, owner):
    for client in (owner, teams.admin):
        for role in (
            "admin",
            "monitor",
            "backup",
            "owner:red",
            "viewer:*",
            "editor:blue",
            "worker:*",
        ):
            with pytest.raises(InvalidArgument, match="red:NAME"):
                await client.create_token("red:ci", [role])
        for name in ("red:", "red:a/b", "red:blue:ci", "red:" + "a" * 64):
            with pytest.raises(InvalidArgument, match="NAMESPACE:name"):
                await client.create_token(name)
        for queue in ("blue", "default"):
            with pytest.raises(NotAllowed, match="not granted to namespace red alone"):
                await client.create_token("red:ci", [f"worker:{queue}"])
    with pytest.raises(NotAllowed, match="not granted to namespace red alone"):
        await owner.create_token("red:ci", ["worker:unused"])
    assert not (await owner.get_access()).principals


async def test_a_worker_role_ends_when_its_queue_is_shared(teams, owner):
    issued = await owner.create_token("red:worker", ["worker:red", "viewer:red"])
    worker = teams.holder(issued.secret)
    session = await worker.work("red")
    await teams.root.create("red/load")
    name = await teams.root.trigger("red/load")
    assert (await session.lease()).run == name

    changes = await teams.admin.apply_access(
        AccessPolicy(namespaces=[NamespacePolicy("blue", ["red"])]), merge=True
    )
    assert "principal red:worker: roles viewer:red; removed: worker:red" in changes
    assert await end_of(session.stream) == "ACCESS_CHANGED"
    assert (await worker.error("Session")).reason == "PERMISSION_DENIED"
    with pytest.raises(NotAllowed, match="alone"):
        await owner.create_token("red:worker", ["worker:red"])


async def test_a_team_worker_cannot_touch_the_runs_of_its_queues_former_namespace(teams, owner):
    await teams.root.create("blue/load")
    name = await teams.root.trigger("blue/load")
    session = await (await teams.user("worker:blue")).work("blue")
    token = (await session.lease()).fencing_token
    await session.report(items=[{"lease": {"run": name, "fencing_token": token}, "result": b""}])
    await teams.policy("blue")
    await teams.policy("red", ["blue"])
    worker = teams.holder((await owner.create_token("red:worker", ["worker:blue"])).secret)
    error = await worker.error("LocateLog", run=name, fencing_token=token, write=True)
    assert error.reason == "PERMISSION_DENIED"


async def test_a_prune_leaves_what_owners_manage(teams, owner, tmp_path):
    issued = await owner.create_token("red:ci", ["editor:red", "worker:red"])
    (tmp_path / "access.yaml").write_text("namespaces: {red: {queues: [red]}}")
    pruned = await run(teams.cluster.admin_file, f"access apply -f {tmp_path}/access.yaml --prune")
    assert "tokens revoked: 1;" in pruned.stderr
    assert "red:ci" not in pruned.output
    assert await roles_of(teams, issued.secret) == ["editor:red", "worker:red"]
    with pytest.raises(NotAllowed, match="revoked"):
        await owner.get_access()


async def test_only_an_admin_reactivates_after_a_restore(teams, owner):
    kept, leaked = [await owner.create_token("red:ci", ["editor:red"]) for _ in range(2)]
    replica = teams.server.group.replica
    await replica.execute(c.BeginIncarnation(replica.state.incarnation, "restored", True))
    tokens = (await teams.admin.get_access()).tokens
    await teams.admin.reactivate_tokens([each for each in tokens if each.principal == "ann"])

    with pytest.raises(NotAllowed, match="only an admin can reactivate"):
        await owner.reactivate_tokens((await owner.get_access()).tokens)
    await owner.revoke_token(leaked.token.id)
    await teams.admin.reactivate_tokens(tokens)
    statuses = {each.id: each.status for each in (await owner.get_access()).tokens}
    assert statuses == {kept.token.id: "active", leaked.token.id: "revoked"}


async def test_offboarding_ends_every_token_of_the_team(teams, owner):
    issued = [
        await owner.create_token("red:dormant"),
        await owner.create_token("red:w", ["worker:red"]),
    ]
    other = await teams.user("viewer:blue", name="blue:ci")
    await teams.policy("red")  # the worker role is now for a queue that the team does not have
    result = await run(teams.cluster.admin_file, "access offboard red --yes -o json")
    assert json.loads(result.stdout)["changes"][1] == "remove owner:red from ann"
    access = await teams.admin.get_access()
    assert [each.name for each in access.principals if each.roles] == ["blue:ci"]
    assert [each.id for each in access.tokens if each.status != "revoked"] == [other.token_id]
    assert {each.token.id for each in issued} < {each.id for each in access.tokens}


async def test_an_owners_changes_are_logged_under_its_namespace(teams, owner):
    token = (await owner.create_token("red:ci", ["viewer:red"])).token
    await owner.revoke_token(token.id)
    events = [each async for each in teams.admin.access_log() if each.principal == "ann"]
    assert [each.action for each in events] == ["ApplyAccess", "ApplyAccess", "RevokeToken"]
    assert events[-1].target == f"red/access: {token.id}"
    assert teams.server.group.replica.state.access.definition_events.owners["red"].held == 3


def test_the_principals_of_a_team_share_their_turns():
    assert len({Caller(name, ()).party for name in ("red:a", "red:b")}) == 1
    assert len({Caller(name, ()).party for name in ("red:a", "red", "oidc:a", "oidc:b")}) == 4
