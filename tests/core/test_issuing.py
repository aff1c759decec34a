"""The rule for a new token's roles, on both sides of the schema that introduced it."""

import random

import pytest

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core import schemas
from tocsin_node.core.access import NamespacePolicy, Principal, Token
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.auth import access, issuing

VIEWER, EDITOR = "viewer:red", "editor:red"


def secured(schema):
    machine = Machine()
    machine.apply(c.UseSchema(schema), c.EnableAuth())
    return machine


def creation(machine, digit, role):
    principals, tokens = (Principal("vera", (role,)),), (Token(digit * 64, "vera"),)
    return c.ApplyAccess(machine.request(), principals, (), tokens, merge=True)


def test_old_entries_add_up_roles_and_the_upgrade_keeps_them():
    machine = secured(schemas.EXACT_ROLES - 1)
    machine.done(creation(machine, "a", VIEWER))
    machine.done(creation(machine, "b", EDITOR))
    machine.done(c.UseSchema(schemas.EXACT_ROLES))
    assert machine.refused(creation(machine, "c", VIEWER)) is Reason.ROLES_DIFFER
    assert machine.state.access.principals["vera"].roles == (EDITOR, VIEWER)


def test_a_token_that_a_merging_prune_spares_is_not_raised():
    machine = secured(schemas.EXACT_ROLES)
    machine.done(creation(machine, "a", VIEWER))
    principals = (Principal("vera", (EDITOR,)),)
    tokens = Token("a" * 64, "vera"), Token("b" * 64, "vera")
    command = c.ApplyAccess(machine.request(), principals, (), tokens, merge=True, prune=True)
    assert machine.refused(command) is Reason.ROLES_DIFFER


def random_change(rng, machine):
    stored = list(machine.state.access.tokens.values())
    if stored and rng.random() < 0.4:
        return c.RevokeToken(machine.request(), rng.choice(stored).id)
    names = rng.sample(["ann", "bob", "red:ci"], 2)
    roles = (), (VIEWER,), (EDITOR,), (EDITOR, "worker:a")
    principals = tuple(Principal(name, rng.choice(roles)) for name in names)
    known = [each for each in stored if each.principal in names and rng.random() < 0.2]
    tokens = [Token(each.sha256, each.principal) for each in known]
    expire_ms = rng.choice((0, machine.now_ms + 3_000))
    tokens.append(Token(f"{rng.getrandbits(256):064x}", names[0], expire_ms))
    policy = NamespacePolicy(
        rng.choice(("red", "blue")), (rng.choice("abc"),), max_jobs=rng.choice((0, 5))
    )
    options = rng.choice(({"merge": True}, {"merge": True}, {}, {"prune": True}))
    records = principals, (policy,), tuple(tokens)
    return c.ApplyAccess(machine.request(), *records, reinstate=rng.random() < 0.3, **options)


@pytest.mark.parametrize("seed", range(40))
def test_the_leaders_check_has_the_same_effect_as_the_rule(seed):
    rng = random.Random(seed)
    held, current = secured(schemas.EXACT_ROLES - 1), secured(schemas.EXACT_ROLES)
    for _ in range(100):
        for machine in held, current:
            machine.now_ms += 1_000
            machine.done(c.RecordAction(c.RequestKey("", b""), ""))
        command = random_change(rng, current)
        current.one(command)
        if isinstance(command, c.RevokeToken):
            held.one(command)
        elif issuing.refusal(held.state, command) is None:
            held.one(access.with_exact_roles(held.state, command))
        for table in ("principals", "tokens", "namespaces"):
            assert getattr(held.state.access, table) == getattr(current.state.access, table)
