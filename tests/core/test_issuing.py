"""The rule for a new token's roles, on both sides of the schema that introduced it."""

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core import schemas
from tocsin_node.core.access import Principal, Token
from tocsin_node.core.result import Reason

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
