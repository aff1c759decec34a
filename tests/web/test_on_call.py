"""What a team asks on call: what changed, who is notified, and whether its timers ran."""

import pytest

from tests.support.access import teams  # noqa: F401
from tests.support.spanning import pages
from tests.support.team import team  # noqa: F401
from tests.support.web_steps import tocsin
from tests.web.test_history import web  # noqa: F401
from tocsin import Job, Notify
from tocsin._specs.line_diff import changed_lines
from tocsin_node.service.history import definitions

# ruff: noqa: F811

pytestmark = pytest.mark.slow

SCRIPT = "set -e\ncd /srv\n./prepare \\\n  --quick\n./export --all\necho '<b>done</b>'\n"


async def deploy(web):
    await web.client.apply_job("red/export", command=SCRIPT, queue="red")
    await web.client.apply_jobs([Job(name=f"red/{n}", handler="h", queue="red") for n in "xy"])
    await web.client.apply_job("blue/export", command="true", queue="blue")
    await web.client.delete_job("red/x")
    await web.client.apply_job("red/export", command=SCRIPT.replace("all", "new"), queue="red")


async def changes(user, **fields):
    found = await pages(user, "ListJobChanges", "changes", name="red/", **fields)
    return [f"{each.after.name or each.before.name} {each.kind}" for page in found for each in page]


async def test_a_team_lists_the_changes_in_its_namespace(web, monkeypatch):
    await deploy(web)
    viewer, operator = await web.teams.user("viewer:red"), await web.teams.user("operator:red")
    created = [f"red/{name} created" for name in ("y", "x", "export", "a")]
    expected = ["red/export updated", "red/x deleted", *created]
    assert await changes(viewer) == await changes(viewer, page_size=1) == expected
    for bound in "ROWS_MAX", "EXAMINED_MAX":
        monkeypatch.setattr(definitions, bound, 3)
        assert await changes(viewer) == expected

    shown = await tocsin(web, "job history red/ --limit 1", user=operator)
    assert "red/export updated by" in shown
    assert "        --quick\n  -   ./export --all\n  +   ./export --new\n" in shown
    assert "set -e" not in shown
    assert "./export" not in await tocsin(web, "job history red/", user=viewer)
    assert (await viewer.error("ListJobChanges", name="blue/")).reason == "PERMISSION_DENIED"
    for name in "/", "red//", "red/a/", "%/":
        assert (
            await web.teams.root.error("ListJobChanges", name=name)
        ).code.name == "INVALID_ARGUMENT"


async def test_a_new_team_sees_only_the_definitions_that_it_inherited(web):
    await deploy(web)
    await tocsin(web, "access offboard red --keep-jobs --yes")
    await web.teams.policy("red", ["red"])
    shown = await tocsin(web, "job history red/", user=await web.teams.user("owner:red"))
    assert "--new" in shown
    assert not [word for word in ("red/x", "--all", "first-owner") if word in shown]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (None, "a\nb\n", ["+a", "+b"]),
        ("a\nb", "a\nb\n", [" a", " b", "+"]),
        ("@a\n--b\n", "@a\n++b\n", [" @a", "---b", "+++b"]),
        ("a\n1\n2\n3\n4\n5\nb", "1\n2\n3\n4\n5", ["-a", " 1", " 2", " ...", " 4", " 5", "-b"]),
        pytest.param("a\n" * 2_001, "a\n", [" a"] + ["-a"] * 2_000, id="long"),
    ],
)
def test_scripts_are_compared_line_by_line(before, after, expected):
    assert list(map("".join, changed_lines(before, after))) == expected


async def test_a_job_names_the_subscriptions_that_watch_it(teams):
    for name in "red/a", "red/b":
        await teams.root.create(name)
    for name, notify in {
        "admin/all": Notify(all_namespaces=True),
        "blue/ops": Notify(),
        "red/ops": Notify(),
        "red/only-a": Notify(jobs=["red/a"]),
        "red/only-b": Notify(jobs=["red/b"]),
    }.items():
        queue = name.partition("/")[0]
        await teams.admin.apply_job(Job(name=name, handler="h", queue=queue, notify=notify))
    await teams.admin.pause_job("red/ops", hold=False)
    user = await teams.user("viewer:red")
    found = (await user.call("GetJob", name="red/a", with_subscribers=True)).subscribers
    listed = [(each.name, each.paused) for each in found.subscriptions]
    assert listed == [("", False), ("red/only-a", False), ("red/ops", True)]


async def test_started_runs_are_listed_without_timers(team):
    async def names(parent, terms):
        return [run.name async for run in team.client.list_runs(parent, filter=terms)]

    await team.create("remind")
    runs = [(await team.client.trigger("remind", delay=each)).name for each in ("1s", "1d", "2d")]
    await team.client.cancel_runs(runs[2:])
    await team.cluster.advance(5)
    for parent in "default/remind", "default":
        assert await names(parent, "started=true") == runs[:1]
        assert sorted(await names(parent, "started=false")) == sorted(runs[1:])
