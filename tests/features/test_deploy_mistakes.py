"""A deploy refuses a mistake that it introduces, unless it is intended or part of a rollback."""

import json
import re
import sys
from datetime import UTC, date, datetime

import pytest

from tests.support import team as teams
from tests.support.modules import new_module
from tocsin import Calendar, Job, Worker
from tocsin._mistakes import Mistake
from tocsin.errors import InvalidArgument, SyncError
from tocsin_node.service.warnings import unheard

team = teams.team

WORK = "handler: work\n"
HTTP = "url: https://example.com\n"
# The mistake's name, the keys without it and with it, the options, and part of the message.
IN_FILES = [
    ("after-each", f"{WORK}after: [eu]", f"{WORK}after: [eu, us]", "", "does not wait for all"),
    ("empty-command", "command: x", "command: '# x'", "", "only comments"),
    (
        "empty-variable",
        "command: x\ncwd: /shop/cache",
        "command: x\ncwd: '/shop/{{var.V}}'",
        "--var V=",
        "V is empty",
    ),
    (
        "empty-variable",
        "command: rm -r /a/b",
        "command: rm -r /a/{{var.V}}",
        "--var V=",
        "V is empty",
    ),
    ("fixed-parts", WORK, f"{WORK}parts: listed", "", "one part named listed"),
    ("line-ends", "command: x", 'command: "x\\r\\n"', "", "Windows line ends"),
    ("placeholder", "command: x", "command: x {{var.V}}", "", "is stored as text"),
    ("placeholder", WORK, WORK + "args: {'{{var.V}}': 1}", "", "not in keys"),
    ("placeholder", HTTP, HTTP + "headers: {A: '{{secret.k}}'}", "", "is sent as text"),
    ("psql", "command: psql -v ON_ERROR_STOP=0 -f a", "command: psql -f a", "", "ON_ERROR_STOP"),
    ("psql", "command: x", "command: x\nparts_command: psql <a.sql", "", "its parts_command"),
    (
        "shared-key",
        WORK + "params: {user: a}",
        WORK + "params: {user: a}\nconcurrency_key: user",
        "",
        "share the one",
    ),
    ("unquoted", "command: x", "command: ! grep x", "", "drops the leading !"),
    ("unquoted", WORK + "args: {dry: false}", WORK + "args: {dry: False}", "", "is sent as text"),
    ("unquoted", WORK, WORK + "args: {dry: '{{var.V}}'}", "--var V=False", "is sent as text"),
]
in_files = pytest.mark.parametrize("case", IN_FILES, ids=lambda case: case[0])


@pytest.fixture
async def deploy(team):
    await team.create("eu")
    await team.create("us")

    def deploy(keys, options="", code=0, verb="apply"):
        return team.tocsin(f"job {verb} -f - {options}", f"job: a\n{keys}\n", code).stderr

    return deploy


@in_files
async def test_a_new_mistake_is_refused(team, deploy, case):
    name, good, bad, options, message = case
    for _ in "new", "stored":
        stored = team.tocsin("job export").stdout
        for verb, code in ("apply", 1), ("apply --dry-run", 1), ("diff", 2):
            printed = deploy(f"{bad}\n---\njob: other\n{WORK}", options, code, verb)
            assert printed.count(message) == 1
            assert f"tocsin.intended={name}" in printed
        assert team.tocsin("job export").stdout == stored
        deploy(good)
    intended = f"{bad}\nlabels: {{tocsin.intended: 'paused, {name}'}}"
    assert message not in deploy(intended, f"{options} --fail-on-warning")


@in_files
async def test_a_pause_admits_a_mistake_for_good(team, deploy, case):
    name, good, bad, options, message = case
    deploy(good)
    team.tocsin("namespace pause default")
    assert deploy(bad, options).count(message) == 1
    team.tocsin("namespace resume default")
    deploy(bad, options)
    printed = deploy(f"{bad}\ndescription: edited", options)
    assert (await team.client.get_job("a")).description == "edited"
    assert (message in printed) == (name != "after-each")


async def test_only_the_value_with_the_mistake_is_compared(team, deploy):
    await team.create("a", payload=Job.json(dry="False", loud=False, size=1))
    deploy(WORK + "args: {dry: False, loud: false, size: 2}")
    assert "args.loud" in deploy(WORK + "args: {dry: False, loud: False, size: 2}", code=1)


@pytest.mark.parametrize("keys", ["after: [eu, us]", "args: {dry: False}"])
async def test_only_a_pause_of_the_jobs_namespace_admits_a_mistake(team, deploy, keys):
    team.tocsin("namespace pause other")
    team.tocsin("queue pause default")
    team.tocsin("job pause eu")
    deploy(WORK + keys, code=1)
    team.tocsin("namespace pause default")
    deploy(WORK + keys)


async def test_after_is_checked_before_its_jobs_exist(team):
    jobs = [{"job": name, "handler": "work"} for name in ("x", "y", "z")]
    jobs[2]["after"] = ["x", "y"]
    (refused,) = json.loads(team.tocsin("job apply -f - -o json", json.dumps(jobs), 1).stdout)
    assert (refused["name"], refused["reason"]) == ("default/z", "FIELD_INVALID")
    assert team.tocsin("job list -o name").stdout == ""


async def test_a_job_may_handle_the_failures_of_several(deploy):
    deploy(f"{WORK}after: ['eu:failure', 'us:failure']", "--fail-on-warning")


async def test_paused_is_refused_only_when_it_is_added_to_a_running_job(team, deploy):
    running, paused = f"{WORK}every: 1h", f"{WORK}every: 1h\npaused: true"
    deploy(running)
    assert "tocsin job pause default/a" in deploy(paused, code=1)
    team.tocsin("job pause a")
    deploy(paused)
    team.tocsin("job resume a")
    assert "paused has no effect" in deploy(f"{paused}\ndescription: edited")
    deploy(running)
    deploy(paused + "\nlabels: {tocsin.intended: paused}", "--fail-on-warning")


async def test_a_call_refuses_a_mistake_only_on_request(team, deploy):
    job = Job(name="a", handler="work", after=["eu", "us"])
    for store in team.client.create_job, team.client.apply_job:
        with pytest.raises(InvalidArgument, match="after-each"):
            await store(job, refuse_mistakes=True)
    (warning,) = (await team.client.create_job(job)).warnings
    assert "does not wait for all" in warning


@pytest.mark.parametrize(
    "command", ["create b --handler work", "create a --handler work --update", "update a"]
)
async def test_a_command_that_edits_one_job_refuses_a_mistake(team, deploy, command):
    deploy(WORK)
    stored, command = team.tocsin("job export").stdout, f"job {command} --after eu --after us"
    assert "tocsin.intended=after-each" in team.tocsin(command, exit_code=2).stderr
    assert team.tocsin("job export").stdout == stored
    assert "warning" not in team.tocsin(f"{command} --label tocsin.intended=after-each").stderr


def bypassed(monkeypatch, **options):
    module = new_module("bank")
    module.worker, module.options = Worker(app="shop"), options
    monkeypatch.setitem(sys.modules, "bank", module)
    source = "import functools\n@functools.cache\n@worker.job(**options)\ndef a(): ..."
    exec(source, vars(module))  # noqa: S102
    return module.worker


def customers():
    return [f"c{datetime.now(UTC):%f}"]  # Each deploy gets another list.


def called(monkeypatch, **options):
    worker = Worker(app="shop")

    @worker.job(parts=customers(), **options)
    def a(ctx): ...

    return worker


def dated(monkeypatch, **options):
    worker = Worker(app="shop")

    @worker.job(params=["day"], **options)
    def a(day: date = datetime.now(UTC).date()): ...  # noqa: B008

    return worker


def correct():
    worker = Worker(app="shop")

    @worker.job
    def a(): ...

    return worker


@pytest.mark.parametrize(
    ("name", "declare", "message"),
    [
        (Mistake.DECORATOR, bypassed, "runs do not pass through the decorator"),
        (Mistake.FIXED_PARTS, called, "is called only once"),
        (Mistake.FIXED_DATE, dated, "does not change tomorrow"),
    ],
)
async def test_a_mistake_in_code(team, monkeypatch, name, declare, message):
    client = team.cluster.sync_client()
    for _ in "new", "stored":
        stored = team.tocsin("job export").stdout
        with pytest.raises(SyncError, match=f"{message}.*tocsin.intended={name}"):
            declare(monkeypatch).sync(client)
        assert team.tocsin("job export").stdout == stored
        correct().sync(client)

    team.tocsin("namespace pause default")
    assert str(declare(monkeypatch).sync(client)).count(message) == 1
    team.tocsin("namespace resume default")
    report = declare(monkeypatch, description="edited").sync(client)
    assert (report.updated, str(report).count(message)) == (("default/a",), 1)

    correct().sync(client)
    with pytest.raises(SyncError, match=message):
        declare(monkeypatch).sync(client)
    declare(monkeypatch, labels={"tocsin.intended": name}).sync(client, fail_on_warning=True)


async def test_a_decorator_may_be_as_old_as_a_job_of_an_earlier_release(team, monkeypatch):
    client = team.cluster.sync_client()
    labels = {"tocsin.app": "shop"}
    client.apply_job(Job(name="a", handler="shop.a", labels=labels, has_earlier_defaults=True))
    assert client.get_job("a").has_earlier_defaults
    for _ in range(2):
        assert "do not pass through" in str(bypassed(monkeypatch).sync(client))


@pytest.mark.parametrize(
    "command",
    [
        "job pause a",
        "job pause eu",
        "job delete eu --yes",
        "queue pause default",
        "namespace pause default",
    ],
)
@pytest.mark.parametrize("is_declared", [False, True])
async def test_the_clusters_state_refuses_no_unchanged_deploy(team, deploy, command, is_declared):
    await team.client.create_calendar(Calendar(name="off", crons=["30 * * * *"]))
    keys = {"handler": "work", "at": "2027-01-01T06:10Z", "exclude": "off", "after": ["eu"]}
    worker = Worker(app="shop")
    worker.job("a", start_deadline="1m", **keys)(lambda: None)

    def store():
        if is_declared:
            worker.sync(team.cluster.sync_client())
        else:
            team.tocsin("job apply -f -", json.dumps({"job": "a", "start_deadline": "1m", **keys}))

    store()
    await team.client.trigger("a", delay="24h")
    await team.cluster.advance(3600)
    team.tocsin(command)
    stored = team.tocsin("job export").stdout
    store()
    assert team.tocsin("job export").stdout == stored


@pytest.fixture(params=["files", "code"])
def store(team, request):
    """Deploys exactly these jobs, and removes the others that it deployed."""

    def store(names, function=lambda: None, **keys):
        if request.param == "code":
            worker = Worker(app="shop")
            for name in names:
                worker.job(name, **keys)(function)
            worker.sync(team.cluster.sync_client())
        else:
            jobs = json.dumps([{"job": name, "labels": {"from": "git"}, **keys} for name in names])
            team.tocsin("job apply -f - --prune --label from=git --yes", jobs)

    return store


async def test_a_follower_of_a_kept_job_refuses_no_unchanged_deploy(team, store):
    store(["a", "kept"], handler="work")
    team.tocsin("job pause kept")
    store(["a"], handler="work")
    await team.create("follower", after=["kept"])
    stored = team.tocsin("job export").stdout
    store(["a"], handler="work")
    assert team.tocsin("job export").stdout == stored


async def test_waiting_work_refuses_no_rollback_in_a_paused_namespace(team, store):
    ordered = {"params": {"user": "ann"}, "concurrency_key": "u-{{param.user}}"}
    store(["kept", "renamed"], lambda user: None, handler="new", overlap="in_order", **ordered)
    for name in "kept", "renamed":
        await team.client.trigger(name, params={"user": "bob"})
        await team.client.trigger(name, params={"user": "cy"}, delay="24h")
    team.tocsin("namespace pause default")
    store(["kept", "original"], handler="old", queue="other")
    for name in "kept", "original":
        assert (await team.client.get_job(name)).handler == "old"


async def test_the_advice_about_a_declared_subscription_still_holds_after_a_sync(team):
    async def advice(events):
        worker = Worker(app="shop")
        worker.job("pager", handler="work", notify_on=events)(lambda: None)
        await worker.sync_async(team.client)
        await team.cluster.advance(60)
        groups = await team.client.list_warnings(kinds=unheard.KINDS)
        return [str(each.advice) for each in groups if each.kind == "blocked_unwatched"]

    await team.create("a")
    (fix,) = await advice(["dead_letter"])
    assert "job update" not in fix
    assert await advice(json.loads(re.search(r"notify_on=(\[.*\])", fix)[1])) == []
