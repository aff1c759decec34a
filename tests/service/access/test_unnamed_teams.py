"""If no token or binding names a namespace, only an admin knows whether its team has changed."""

import pytest

from tests.service.access.test_earlier_runs import JOB, command, state_of
from tests.support.access import teams  # noqa: F401
from tests.support.issuer import TEAMS
from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core import schemas, snapshot
from tocsin_node.core.access import GROUP, Binding, NamespacePolicy, Principal, Token
from tocsin_node.core.model import DAY_MS
from tocsin_node.core.rules.auth import offboarding

PATTERN = {"bindings": (Binding(TEAMS.name, TEAMS.issuer, ((GROUP, TEAMS.group),), TEAMS.roles),)}
GRANT = {"namespaces": (NamespacePolicy("red", ("default",)),)}
EMPTY = {"namespaces": (NamespacePolicy("red"),)}
UNDO = GRANT | {"reinstate": True}
TOKEN = {"principals": (Principal("p", ("editor:red",)),), "tokens": (Token("a" * 64, "p"),)}


class Site(Machine):
    def __init__(self, schema=schemas.UNNAMED_TEAMS):
        super().__init__()
        self.apply(c.UseSchema(schema), c.EnableAuth())
        self.change(**PATTERN, **GRANT)
        self.create(JOB)

    def change(self, after_ms=1, **fields):
        self.now_ms += after_ms
        changes = self.done(c.ApplyAccess(self.request(), **fields))
        self.state = snapshot.restore(snapshot.snapshot(self.state))
        self.now_ms += 1
        return "\n".join(changes)

    def fate(self, run):
        if offboarding.is_withheld(self.state, run):
            return "withheld"
        return "hidden" if offboarding.is_earlier(self.state, run) else "own"


CASES = {
    "reinstated": ("own", UNDO),
    "reinstated after the grant": ("own", GRANT, UNDO),
    "not asked": ("withheld", GRANT),
    "released": ("hidden", GRANT, GRANT | {"release_runs": True}),
    "too late": ("withheld", UNDO | {"after_ms": DAY_MS}),
    "a late grant does not extend the time": ("withheld", GRANT | {"after_ms": DAY_MS}, UNDO),
    "a new token": ("withheld", TOKEN | UNDO),
    "the next team's own slip": ("withheld", GRANT, EMPTY, UNDO, UNDO),
}


@pytest.mark.parametrize("case", CASES)
def test_an_admin_decides_about_the_runs_from_before_and_during_the_gap(case):
    site, (fate, *steps) = Site(), CASES[case]
    before = site.trigger(JOB)
    site.change(**EMPTY)
    during = site.trigger(JOB)
    for step in steps:
        site.change(**step)
    assert [*map(site.fate, (before, during, site.trigger(JOB)))] == [fate, fate, "own"]


def test_keys_keep_working_until_the_grant_returns():
    site = Site()
    run = site.trigger(JOB)
    site.change(**EMPTY)
    assert not offboarding.ignores_key(site.state, run)
    assert "--reinstate" in site.change(**GRANT)
    assert offboarding.ignores_key(site.state, run)


def test_reinstating_returns_what_was_archived_at_every_step():
    site, owners = Site(), []
    for step in {}, EMPTY, GRANT, UNDO:
        site.change(**step)
        owners.append(site.state.access.owner_ms("red"))
    assert all(site.state.access.is_owner("red", each) for each in owners)


def test_a_removal_from_before_the_upgrade_stays_final():
    """It may have been `access offboard`."""
    site = Site(schemas.UNNAMED_TEAMS - 1)
    run = site.trigger(JOB)
    site.change(**EMPTY)
    site.done(c.UseSchema(schemas.UNNAMED_TEAMS))
    site.change(**UNDO)
    assert site.fate(run) == "withheld"


@pytest.mark.parametrize("slips_first", [False, True])
async def test_reinstating_does_not_undo_the_offboard_command(teams, slips_first):  # noqa: F811
    await teams.root.create(JOB)
    if slips_first:
        await teams.policy("red", [])
    name = await teams.root.trigger(JOB)
    await command(teams, "access offboard red --yes --keep-jobs")
    policy = [{"name": "red", "queues": ["red"]}]
    await teams.root.call("ApplyAccess", namespaces=policy, reinstate=True)
    state = state_of(teams)
    assert offboarding.is_withheld(state, state.runs[name])
