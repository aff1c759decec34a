"""Bindings and the sessions of single sign-on in the state machine."""

from msgspec.structs import replace

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core.access import GROUP, Actor, Binding, BoundRoles, SignInSession
from tocsin_node.core.compat import required_schema
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.auth import access
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store import sign_ins

OPS = Binding("ops", "corp", ((GROUP, "ops"),), ("admin",))


def bound():
    m = Machine()
    m.apply(c.UseSchema(6), c.EnableAuth())
    m.done(c.ApplyAccess(m.request(), bindings=(OPS,)))
    return m


def signing_in(m, number, principal="oidc:a"):
    roles = BoundRoles("ops", m.state.access.sign_ins.bindings["ops"].revision, OPS.roles)
    session = SignInSession(f"{number:016x}" * 4, principal, "ann", "corp", (roles,))
    return c.SignIn(session, 10 * access.SESSION_MS)


def test_sessions_are_bounded_expire_and_leave_no_principal(monkeypatch):
    monkeypatch.setattr(access, "RECORDS_MAX", 1)
    m = bound()
    store = m.state.access.sign_ins
    sessions = [m.done(signing_in(m, number)) for number in range(105)]
    assert list(store.sessions.values()) == sessions[5:]
    assert not m.state.access.principals
    assert not m.state.access.tokens
    last = sessions[-1]
    assert last.expire_time_ms - last.create_time_ms == 12 * 3_600_000

    m.now_ms = last.expire_time_ms - 1
    assert m.one(signing_in(m, 104)).value == last  # a retry does not extend it
    m.now_ms = last.expire_time_ms
    by_ann = replace(m.request(), actor=Actor(last.principal, last.id, "Test"))
    assert m.refused(c.RecordAction(by_ann, "n1")) is Reason.UNAUTHENTICATED
    for number in (200, 201):
        m.done(signing_in(m, number, "oidc:b"))
    assert list(store.by_principal) == ["oidc:b"]

    monkeypatch.setattr(sign_ins, "SESSIONS_MAX", 2)
    assert m.refused(signing_in(m, 202, "oidc:c")) is Reason.QUOTA_EXCEEDED


def test_the_sessions_of_one_binding_do_not_lock_out_another(monkeypatch):
    monkeypatch.setattr(sign_ins, "SESSIONS_MAX", 4)
    m = bound()
    m.done(c.UseSchema(7))
    m.done(c.ApplyAccess(m.request(), bindings=(replace(OPS, name="web"),)))
    for number in range(4):
        m.done(signing_in(m, number, f"oidc:{number}"))
    assert m.refused(signing_in(m, 4, "oidc:4")) is Reason.QUOTA_EXCEEDED
    assert list(capacity.alarms(restore(snapshot(m.state)))) == [
        "the limit on sign-in sessions is reached; binding ops holds the most"
    ]
    other = signing_in(m, 5)
    roles = BoundRoles("web", m.state.access.sign_ins.bindings["web"].revision, OPS.roles)
    m.done(replace(other, session=replace(other.session, bound=(roles,))))


def test_a_binding_that_changes_on_the_way_gives_no_session():
    m = bound()
    planned = signing_in(m, 1)
    m.done(c.ApplyAccess(m.request(), bindings=(replace(OPS, roles=("monitor",)),)))
    assert m.refused(planned) is Reason.STALE_PLAN


def test_a_snapshot_keeps_sessions_and_a_restored_backup_ends_them():
    m = bound()
    session = m.done(signing_in(m, 1))
    loaded = restore(snapshot(m.state)).access.sign_ins
    assert loaded.active(session.id, m.now_ms) == session
    assert [each.name for each in loaded.candidates("corp", {GROUP: ["ops"]})] == ["ops"]
    m.done(c.BeginIncarnation("", "restored", True))
    assert not m.state.access.sign_ins.sessions
    assert required_schema(c.ApplyAccess(m.request(), bindings=(OPS,))) == 6
