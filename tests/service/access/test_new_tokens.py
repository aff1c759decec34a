"""A new token has the roles that were asked for, and changes those of no other token."""

import asyncio
from datetime import UTC, datetime, timedelta

import grpc
import pytest

from tests.service.access.test_owners import run
from tests.support.access import secured
from tests.support.api import config, rid, until
from tocsin import AsyncClient
from tocsin.access import AccessPolicy, NamespacePolicy, Principal
from tocsin.client._access import generate_token
from tocsin.errors import FailedPrecondition
from tocsin_node.core import command as c
from tocsin_node.core.access import Principal as StoredPrincipal
from tocsin_node.core.access import Token as StoredToken
from tocsin_node.raft.errors import OutcomeUnknown

VERA = "red:vera"
VIEWER, EDITOR = "viewer:red", "editor:red"


@pytest.fixture
async def teams(tmp_path):
    async with secured(config(tmp_path, secured=True)) as found:
        yield found


async def can_edit(user):
    try:
        await user.create(f"red/{rid()}")
    except grpc.aio.AioRpcError as error:
        if error.code() is not grpc.StatusCode.PERMISSION_DENIED:
            raise
        return False
    return True


def creation(issued, *roles):
    """The request that the dashboard and the clients send."""
    token = issued.token
    fields = {"sha256": token.sha256, "principal": token.principal}
    return {
        "merge": True,
        "principals": [{"name": token.principal, "roles": roles}],
        "tokens": [{**fields, "expire_time": token.expire_time}],
    }


async def assert_refused(teams, name, *roles):
    before = await teams.admin.get_access()
    policy = AccessPolicy([Principal(name, roles)], tokens=[generate_token(name).token])
    for validate_only in (True, False):
        with pytest.raises(FailedPrecondition) as refused:
            await teams.admin.apply_access(policy, merge=True, validate_only=validate_only)
        assert refused.value.reason == "ROLES_DIFFER"
    assert await teams.admin.get_access() == before
    return refused.value.message


@pytest.mark.parametrize("creator", ["admin", "owner:red"])
@pytest.mark.parametrize(("old", "new"), [(EDITOR, VIEWER), (VIEWER, EDITOR)])
async def test_a_revoked_token_passes_on_no_role(teams, creator, old, new):
    creator = await teams.user(creator)
    await teams.admin.revoke_token((await teams.user(old, name=VERA)).token_id)
    issued = generate_token(VERA)
    await creator.call("ApplyAccess", **creation(issued, new))
    vera = teams.holder(issued.secret)
    assert await can_edit(vera) == (new == EDITOR)
    assert (await vera.call("WhoAmI")).principal.roles == [new]


async def test_an_expired_token_passes_on_no_role(teams):
    end = datetime.now(UTC) + timedelta(seconds=0.3)
    await teams.user(EDITOR, name="vera", expire_time=end)
    clock = teams.server.group.replica.clock
    await until(lambda: clock.now_ms() > end.timestamp() * 1_000)
    issued = generate_token("vera")
    await teams.root.call("ApplyAccess", **creation(issued, VIEWER), validate_only=True)
    await teams.root.call("ApplyAccess", **creation(issued, VIEWER))
    assert not await can_edit(teams.holder(issued.secret))


async def test_a_new_token_raises_no_other_token_or_session(teams):
    viewer, session = await teams.user(VIEWER, name=VERA), generate_token(VERA)
    await viewer.call("OpenSession", sha256=session.token.sha256)
    message = await assert_refused(teams, VERA, EDITOR)
    assert (viewer.token_id in message, session.token.id in message) == (True, False)
    await assert_refused(teams, VERA, VIEWER, EDITOR)
    assert not await can_edit(viewer)
    assert not await can_edit(teams.holder(session.secret))


async def test_a_new_token_lowers_no_other(teams):
    editor = await teams.user(VIEWER, EDITOR, name=VERA)
    await assert_refused(teams, VERA, VIEWER)
    assert await can_edit(editor)


@pytest.mark.parametrize("roles", [(), (EDITOR, "worker:red")], ids=["no-roles", "same-roles"])
async def test_a_token_can_be_rotated(teams, roles):
    old = await teams.user("worker:red", EDITOR, name=VERA)
    new = await teams.user(*roles, name=VERA)
    assert await can_edit(old)
    await teams.admin.revoke_token(old.token_id)
    assert await can_edit(new)


async def test_roles_change_without_a_new_token(teams):
    await teams.admin.apply_access(AccessPolicy([Principal("ci", [EDITOR])]))
    ci = await teams.user(name="ci")
    assert await can_edit(ci)
    await teams.admin.apply_access(AccessPolicy([Principal("ci", [VIEWER])]))
    assert not await can_edit(ci)
    await teams.admin.apply_access(AccessPolicy([Principal("ci", [EDITOR])]), merge=True)
    assert (await ci.call("WhoAmI")).principal.roles == [EDITOR, VIEWER]


async def test_a_file_with_a_new_token_changes_only_the_tokens_that_it_lists(teams):
    old, new = await teams.admin.create_token("ci", [VIEWER]), generate_token("ci")
    editor = [Principal("ci", [EDITOR])]
    with pytest.raises(FailedPrecondition, match=old.token.id):
        await teams.admin.apply_access(AccessPolicy(editor, tokens=[new.token]))
    assert not await can_edit(teams.holder(old.secret))
    await teams.admin.apply_access(AccessPolicy(editor, tokens=[old.token, new.token]))
    assert await can_edit(teams.holder(old.secret))


async def test_a_file_may_prune_the_other_tokens_unless_they_are_a_teams(teams):
    def file_for(issued):
        principals = [Principal(issued.token.principal, [EDITOR])]
        return AccessPolicy(principals, [NamespacePolicy("red", ["red"])], [issued.token])

    ci, vera = [await teams.user(VIEWER, name=name) for name in ("ci", VERA)]
    with pytest.raises(FailedPrecondition, match=vera.token_id):
        await teams.admin.apply_access(file_for(generate_token(VERA)), prune=True)
    new = generate_token("ci")
    await teams.admin.apply_access(file_for(new), prune=True)
    assert await can_edit(teams.holder(new.secret))
    assert (await ci.error("WhoAmI")).reason == "UNAUTHENTICATED"
    assert not await can_edit(vera)


async def test_a_file_that_lists_ended_tokens_can_remove_a_role(teams):
    revoked = await teams.admin.create_token("ci", [EDITOR])
    expired = generate_token("ci", datetime(2020, 1, 1, tzinfo=UTC))
    await teams.admin.revoke_token(revoked.token.id)
    ci = await teams.user(EDITOR, name="ci")
    tokens = [revoked.token, expired.token]
    await teams.admin.apply_access(AccessPolicy([Principal("ci", [VIEWER])], tokens=tokens))
    assert not await can_edit(ci)


async def test_the_command_line_replaces_a_role_only_after_a_revocation(teams, tmp_path):
    async def create(role):
        line = f"token create {VERA} --role {role} --bare --file {path}"
        return await run(teams.cluster.admin_file, line)

    path, editor = tmp_path / "vera.token", await teams.user(EDITOR, name=VERA)
    refused = await create(VIEWER)
    assert (refused.exit_code, path.exists()) == (4, False)
    assert f"revoke {editor.token_id}" in refused.stderr
    await teams.admin.revoke_token(editor.token_id)
    assert f"roles {VIEWER}; removed: {EDITOR}" in (await create(VIEWER)).stdout
    assert not await can_edit(teams.holder(path.read_text().strip()))


async def test_onboarding_passes_on_no_role(teams, tmp_path):
    line = f"access onboard red --dir {tmp_path}/red"
    admin = await teams.user("admin", name="red-editor")
    assert admin.token_id in (await run(teams.cluster.admin_file, line)).stderr
    await teams.admin.revoke_token(admin.token_id)
    assert (await run(teams.cluster.admin_file, line)).exit_code == 0
    async with AsyncClient(credentials=tmp_path / "red/red-editor.cred") as client:
        assert (await client.whoami()).principal.roles == (EDITOR,)


async def test_a_session_that_opened_during_its_tokens_revocation_gets_no_role(teams):
    viewer, session = await teams.user(VIEWER, name=VERA), generate_token(VERA)
    await teams.admin.revoke_token(viewer.token_id)
    late = StoredToken(session.token.sha256, VERA, parent=viewer.token_id)
    await teams.server.group.replica.execute(c.OpenSession(c.RequestKey("", b""), late))
    await teams.user(EDITOR, name=VERA)
    assert (await teams.holder(session.secret).error("WhoAmI")).reason == "UNAUTHENTICATED"


async def test_the_rest_of_the_request_is_still_merged(teams):
    await teams.admin.revoke_token((await teams.user(EDITOR, name="vera")).token_id)
    bob, issued = await teams.user(EDITOR, name="bob"), generate_token("vera")
    principals = [Principal("vera", [VIEWER]), Principal("bob", ["monitor"])]
    policy = AccessPolicy(principals, [NamespacePolicy("red", ["more"])], [issued.token])
    await teams.admin.apply_access(policy, merge=True)
    assert not await can_edit(teams.holder(issued.secret))
    me = await bob.call("WhoAmI")
    assert (me.principal.roles, me.namespaces[0].queues) == ([EDITOR, "monitor"], ["more", "red"])


async def test_repeating_the_creation_of_a_revoked_token_raises_no_other(teams):
    editor = generate_token(VERA)
    await teams.root.call("ApplyAccess", **creation(editor, EDITOR), request_id="first")
    await teams.admin.revoke_token(editor.token.id)
    viewer = await teams.user(VIEWER, name=VERA)
    retried = await teams.root.call("ApplyAccess", **creation(editor, EDITOR), request_id="first")
    assert not retried.changes
    error = await teams.root.error("ApplyAccess", **creation(editor, EDITOR))
    assert error.reason == "ROLES_DIFFER"
    assert not await can_edit(viewer)


async def test_a_pruned_token_returns_with_its_own_roles(teams):
    viewer = await teams.user(VIEWER, name="vera")
    grants = [NamespacePolicy("red", ["red"])]
    await teams.admin.apply_access(AccessPolicy(namespaces=grants), prune=True)
    await assert_refused(teams, "vera", EDITOR)
    await assert_refused(teams, "vera")
    await teams.user(VIEWER, name="vera")
    await teams.admin.reactivate_tokens((await teams.admin.get_access()).tokens)
    assert not await can_edit(viewer)


async def test_a_suspended_token_returns_with_its_own_roles(teams):
    replica, viewer = teams.server.group.replica, generate_token("vera")
    suspended = StoredToken(viewer.token.sha256, "vera", suspended=True)
    principal = StoredPrincipal("vera", (VIEWER,))
    await replica.execute(c.ApplyAccess(c.RequestKey("r", b""), (principal,), (), (suspended,)))
    await assert_refused(teams, "vera", EDITOR)
    await teams.admin.reactivate_tokens((await teams.admin.get_access()).tokens)
    assert not await can_edit(teams.holder(viewer.secret))


async def test_of_simultaneous_creations_only_those_with_one_role_succeed(teams):
    wanted = [(generate_token(VERA), role) for role in (VIEWER, EDITOR) * 4]
    calls = [teams.root.call("ApplyAccess", **creation(*each)) for each in wanted]
    answers = await asyncio.gather(*calls, return_exceptions=True)
    created = [
        each
        for each, answer in zip(wanted, answers, strict=True)
        if not isinstance(answer, Exception)
    ]
    assert len(created) == 4
    for issued, role in created:
        assert await can_edit(teams.holder(issued.secret)) == (role == EDITOR)


async def test_a_creation_with_an_unknown_outcome_still_counts(teams, monkeypatch):
    """The first creation times out, and its entry is committed just before the next entry."""
    engine, viewer = teams.server.group.replica.engine, generate_token(VERA)
    propose_many, late = engine.propose_many, []

    async def delay_the_first(commands, **options):
        if viewer.token.sha256.encode() in b"".join(commands):
            late.append(commands)
            raise OutcomeUnknown("appended, but not committed")
        if late:
            await propose_many(late.pop(), **options)
        return await propose_many(commands, **options)

    monkeypatch.setattr(engine, "propose_many", delay_the_first)
    unknown = await teams.root.error("ApplyAccess", **creation(viewer, VIEWER))
    assert unknown.reason == "OUTCOME_UNKNOWN"
    refused = await teams.root.error("ApplyAccess", **creation(generate_token(VERA), EDITOR))
    assert refused.reason == "ROLES_DIFFER"
    assert not await can_edit(teams.holder(viewer.secret))
