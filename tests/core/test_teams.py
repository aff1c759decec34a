"""The limits of owners, and the worker roles of a team's principals, in the state machine."""

import pytest
from msgspec.structs import replace

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core.access import NamespacePolicy, Principal, Token
from tocsin_node.core.model import DAY_MS
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.auth import teams

WORKER = Principal("red:w", ("worker:q",))


@pytest.fixture
def m():
    machine = Machine()
    machine.apply(c.UseSchema(6), c.EnableAuth())
    grant(machine, red=("q",))
    return machine


def grant(m, *, principals=(), merge=False, prune=False, **queues):
    policies = tuple(NamespacePolicy(*each) for each in queues.items())
    return m.done(c.ApplyAccess(m.request(), principals, policies, merge=merge, prune=prune))


def token(m, number, name="red:ci", lifetime_ms=DAY_MS):
    return Token(f"{number:016x}" * 4, name, m.now_ms + lifetime_ms)


def create(m, *tokens, team="red"):
    principals = tuple({Principal(each.principal) for each in tokens})
    return c.ApplyAccess(m.request(), principals, tokens=tokens, merge=True, by_owner=team)


def test_an_owners_token_lasts_at_most_90_days_and_cannot_be_extended(m):
    for bad in (token(m, 1, lifetime_ms=91 * DAY_MS), replace(token(m, 1), expire_time_ms=0)):
        assert m.refused(create(m, bad)) is Reason.PERMISSION_DENIED
    early = token(m, 1, lifetime_ms=90 * DAY_MS + 5_000)  # the owner's clock is ahead
    m.done(create(m, early))
    assert m.state.access.tokens[early.id].expire_time_ms == m.now_ms + 90 * DAY_MS
    for days in (50, 50):  # while it is valid, and after its expiry
        m.now_ms += days * DAY_MS
        assert m.refused(create(m, token(m, 1))) is Reason.PERMISSION_DENIED


def test_a_revoked_token_stays_revoked(m):
    m.done(create(m, token(m, 1)))
    m.done(c.RevokeToken(m.request(), token(m, 1).id, "red"))
    assert m.done(create(m, token(m, 1))) == ()


def test_a_team_has_at_most_100_usable_tokens(m):
    m.done(create(m, *(token(m, n, f"red:{n % 7}") for n in range(100))))
    assert m.refused(create(m, token(m, 100))) is Reason.QUOTA_EXCEEDED
    m.done(create(m, token(m, 200, "red-2:ci"), team="red-2"))
    m.done(c.RevokeToken(m.request(), token(m, 0).id, "red"))
    m.done(create(m, token(m, 100)))
    m.done(c.BeginIncarnation("", "restored", True))
    assert m.refused(create(m, token(m, 101))) is Reason.QUOTA_EXCEEDED
    m.now_ms += DAY_MS
    m.done(create(m, token(m, 101)))


def test_an_owner_cannot_fill_the_clusters_tables(m, monkeypatch):
    monkeypatch.setattr(teams, "STORED_TOKENS_MAX", 150)
    m.done(create(m, token(m, 999, "red:kept")))
    for n in range(149):
        m.done(create(m, token(m, n, f"red:{n}")))
        m.done(c.RevokeToken(m.request(), token(m, n).id, "red"))
        assert len(m.state.access.principals) <= teams.PRINCIPALS_MAX
    assert "red:kept" in m.state.access.principals
    assert m.refused(create(m, token(m, 150))) is Reason.QUOTA_EXCEEDED
    monkeypatch.setattr(teams, "RECORDS_MAX", 150)
    assert m.refused(create(m, token(m, 150, "blue:ci"), team="blue")) is Reason.QUOTA_EXCEEDED
    m.done(create(m, token(m, 150), team=""))
    for n in range(200, 220):
        m.done(c.OpenSession(m.request(), replace(token(m, n), parent=token(m, 150).id)))
    assert sum(bool(each.parent) for each in m.state.access.tokens.values()) == 5


def test_an_owner_cannot_end_the_sessions_of_a_root_token(m):
    m.done(c.OpenSession(m.request(), Token("f" * 64, "root", parent=token(m, 1).id)))
    assert m.refused(create(m, token(m, 1))) is Reason.TOKEN_EXISTS


@pytest.mark.parametrize(
    ("change", "kept"),
    [
        ({"blue": ("q",)}, False),
        ({"blue": ("q",), "merge": True, "principals": (Principal("red:w"),)}, False),
        ({"blue": ("q",), "prune": True}, False),
        ({"blue": ("q",), "red": ()}, False),
        ({"blue": ("other",)}, True),
        ({"blue": ("other",), "prune": True}, True),
    ],
)
def test_every_way_to_give_the_queue_to_another_namespace_removes_the_role(m, change, kept):
    grant(m, principals=(WORKER,))
    grant(m, **change)
    assert m.state.access.principals["red:w"].roles == (WORKER.roles if kept else ())


def test_a_prune_that_returns_the_default_queue_removes_the_role(m):
    grant(m, principals=(Principal("red:w", ("worker:default",)),), default=(), red=("default",))
    grant(m, red=("default",), prune=True)
    assert m.state.access.principals["red:w"].roles == ()


def test_an_old_export_cannot_bring_the_role_back(m):
    grant(m, blue=("q",))
    assert m.refused(c.ApplyAccess(m.request(), (WORKER,))) is Reason.PERMISSION_DENIED
    grant(m, principals=(WORKER,), blue=())
