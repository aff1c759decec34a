"""When the removal of a namespace's policy can be undone."""

import pytest

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core import snapshot
from tocsin_node.core.access import Binding, NamespacePolicy, Principal, Token
from tocsin_node.core.model import DAY_MS

GRANT = {"namespaces": (NamespacePolicy("red", ("q",)),)}
EMPTY = {"namespaces": (NamespacePolicy("red"),)}
UNDO = GRANT | {"reinstate": True}
TEAM = {"principals": (Principal("p", ("editor:red",)),), "tokens": (Token("a" * 64, "p"),)}
OUTSIDER = {"principals": (Principal("o", ("editor:blue",)),), "tokens": (Token("b" * 64, "o"),)}


def group(name):
    return {"bindings": (Binding("b", "issuer", (("team", name),), ("viewer:red",)),)}


CASES = {
    "emptied": (True, TEAM, EMPTY, OUTSIDER, UNDO),
    "pruned": (True, TEAM, {"prune": True}, TEAM | UNDO),
    "single sign-on": (True, group("x"), EMPTY, UNDO),
    "repeated": (True, TEAM, EMPTY, GRANT, UNDO, UNDO),
    "not asked": (False, TEAM, EMPTY, GRANT),
    "still empty": (False, TEAM, EMPTY, UNDO | EMPTY),
    "too late": (False, TEAM, EMPTY, UNDO | {"after_ms": DAY_MS}),
    "offboarded": (False, TEAM, {"principals": (Principal("p"),)}, EMPTY, UNDO, TEAM | UNDO),
    "new token": (False, TEAM, EMPTY, UNDO | {"tokens": (Token("c" * 64, "p"),)}),
    "new role": (
        False,
        TEAM,
        OUTSIDER,
        EMPTY,
        UNDO | {"principals": (Principal("o", ("viewer:red",)),)},
    ),
    "new group": (False, group("x"), EMPTY, group("y") | UNDO),
}


@pytest.mark.parametrize("case", CASES)
def test_only_the_same_team_gets_its_history_back(case):
    def apply(after_ms=1, **fields):
        m.now_ms += after_ms
        m.done(c.ApplyAccess(m.request(), **fields))
        m.state = snapshot.restore(snapshot.snapshot(m.state))
        return m.state.access.offboarded_ms("red")

    m, (is_undone, *steps) = Machine(), CASES[case]
    m.done(c.UseSchema(8))
    _, earlier_ms, *marks = (apply(**step) for step in (GRANT, EMPTY, GRANT, *steps))
    assert 0 < earlier_ms < max(marks)
    assert marks[-1] == (earlier_ms if is_undone else max(marks))
