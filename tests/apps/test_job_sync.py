"""`Worker.sync` and `tocsin job sync` against an embedded cluster."""

import json
import sys
from dataclasses import replace
from datetime import date

import pytest
from click.testing import CliRunner

from tocsin import Cron, Job, NotFound, RunState, SyncError, Worker
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.testing import Cluster


@pytest.fixture
def cluster():
    with Cluster.embedded() as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.sync_client() as client:
        yield client


def work():
    return "done"


def app(name="shop", **jobs):
    worker = Worker(app=name)
    for job, options in jobs.items():
        worker.job(job, **options)(work)
    return worker


def names(client):
    return [job.name.removeprefix("default/") for job in client.list_jobs()]


HOURLY = {"cron": "0 * * * *"}


def test_a_redeploy_adds_changes_renames_and_removes(client):
    first = app(kept=HOURLY, changed=HOURLY, old=HOURLY, gone={}).sync(client)
    assert len(first.created) == 4
    second = app(kept=HOURLY, changed={**HOURLY, "priority": 9}, new=HOURLY)
    planned = second.sync(client, dry_run=True)
    assert names(client) == ["changed", "gone", "kept", "old"]
    report = second.sync(client)
    assert replace(planned, dry_run=False) == report
    assert (report.created, report.updated) == (("default/new",), ("default/changed",))
    assert (report.deleted, report.paused) == (("default/old",), {"default/gone": 0})
    client.delete_job("gone")
    assert "~ default/changed\n  - priority: 5\n  + priority: 9\n" in str(report)
    assert names(client) == ["changed", "kept", "new"]
    assert str(second.sync(client)) == "shop: 3 unchanged"
    assert app().sync(client, prune=False).deleted == ()
    assert names(client) == ["changed", "kept", "new"]


def test_every_refusal_is_raised_and_nothing_changes(client):
    app(old={}).sync(client)
    worker = app(good=HOURLY, bad={"cron": "0 25 * * *"}, lost={"after": "nowhere"})

    def send(order_id: int, day: date | None = None): ...

    worker.job("typo", args={"order": 1})(send)
    worker.job("missing", every="1h")(send)
    worker.job("wrong", args={"order_id": 1, "day": "soon"})(send)
    worker.job("on-demand")(send)
    with pytest.raises(SyncError, match="nothing was changed") as raised:
        worker.sync(client)
    typo, missing, wrong, bad, lost = raised.value.refusals
    assert "unexpected keyword argument 'order'" in typo
    assert "missing a required argument: 'order_id'" in missing
    assert "argument 'day'" in wrong
    assert "cron" in bad
    assert "25" in bad
    assert "nowhere" in lost
    assert names(client) == ["old"]


def test_other_jobs_are_never_taken_over_or_pruned(client):
    client.create_job(Job(name="manual", handler="h"))
    app("shop2", theirs={}).sync(client)
    before = list(client.list_jobs())
    with pytest.raises(SyncError) as raised:
        app(manual={}, theirs={}).sync(client)
    assert "was not created by a sync" in raised.value.refusals[0]
    assert "belongs to the application shop2; if that is another env" in raised.value.refusals[1]
    assert app().sync(client, allow_empty=True).deleted == ()
    assert list(client.list_jobs()) == before
    assert tocsin(client, "job update manual --label tocsin.app=shop").exit_code == 0
    assert app(manual={}).sync(client).updated == ("default/manual",)


def after_the_plan(monkeypatch, client, method, action):
    """Runs `action` just before the first call of a client method."""
    original = getattr(client, method)

    def call(*args, **kwargs):
        monkeypatch.setattr(client, method, original)
        action()
        return original(*args, **kwargs)

    monkeypatch.setattr(client, method, call)


def test_a_job_that_appears_during_the_sync_is_not_overwritten(client, monkeypatch):
    app(old={}).sync(client)
    theirs = Job(name="new", handler="theirs")
    after_the_plan(monkeypatch, client, "create_job", lambda: client.create_job(theirs))
    with pytest.raises(SyncError, match="incomplete"):
        app(new={}).sync(client)
    assert client.get_job("new").handler == "theirs"
    assert names(client) == ["new", "old"]


def test_a_job_that_is_handed_over_during_the_sync_is_not_deleted(client, monkeypatch):
    app(old={}).sync(client)
    after_the_plan(monkeypatch, client, "_remove_job", lambda: client.update_job("old", labels={}))
    with pytest.raises(SyncError, match="default/old was not removed"):
        app().sync(client, allow_empty=True)
    assert not client.get_job("old").paused


async def test_a_removed_job_finishes_its_runs_and_is_deleted_later(cluster, client, monkeypatch):
    old = app(old=HOURLY)
    old.sync(client)
    after_the_plan(monkeypatch, client, "_remove_job", lambda: client.trigger("old"))
    for _ in range(2):
        report = app().sync(client, allow_empty=True)
        assert (report.paused, report.deleted) == ({"default/old": 1}, ())
    assert "! default/old" in str(report)
    await cluster.serve(old)
    await cluster.advance("1m")
    assert [run.state for run in await cluster.runs("old")] == [RunState.SUCCEEDED]
    assert (await app().sync_async(cluster.client, allow_empty=True)).deleted == ("default/old",)
    assert names(client) == []


def test_only_the_pauses_of_a_sync_are_undone(client):
    full = app(auto=HOURLY, before=HOURLY, later=HOURLY)
    full.sync(client)
    client.pause_job("before", "incident", hold=False)
    for name in names(client):
        client.trigger(name)
    assert len(app().sync(client, allow_empty=True).paused) == 3
    client.pause_job("later", "keep it off", hold=False)
    again = app(auto=HOURLY, before={"every": "5m"}, later=HOURLY)
    assert again.sync(client).resumed == ("default/auto",)
    assert [(job.paused, job.pause_note) for job in client.list_jobs()] == [
        (False, ""),
        (True, "incident"),
        (True, "keep it off"),
    ]


def test_a_job_that_another_runs_after_is_not_removed(client):
    app(down={"after": "up"}, up={}).sync(client)
    with pytest.raises(SyncError, match="default/down runs after it"):
        app(down={"after": "up"}).sync(client)
    client.create_job(Job(name="manual", handler="h", after=["up"]))
    with pytest.raises(SyncError, match="default/manual runs after it"):
        app().sync(client, allow_empty=True)
    with pytest.raises(SyncError, match="dependency cycle"):
        app(down={"after": "up"}, up={"after": "down"}).sync(client)
    client.delete_job("manual")
    report = app().sync(client, allow_empty=True)
    assert (report.deleted, report.paused) == (("default/down",), {"default/up": 0})


def test_a_sync_needs_an_application_name(client):
    with pytest.raises(SyncError, match="app="):
        app(None, one={}).sync(client)
    with pytest.raises(ValueError, match="application name"):
        Worker(app="my shop")


async def test_a_worker_that_starts_does_not_sync(cluster, client):
    app(new={}).sync(client)
    await cluster.serve(app(old={}))
    await cluster.advance("1m")
    assert names(client) == ["new"]


def test_apply_job_takes_a_declared_function(client):
    worker = Worker(app="shop")

    @worker.job
    def send(day: date): ...

    day = date(2027, 1, 2)
    job = client.apply_job(
        name="x", handler=send, schedule=Cron("0 7 * * *"), args={"day": day}
    ).job
    assert (job.name, job.handler) == ("default/x", "shop.send")
    assert job.payload == b'{"day": "2027-01-02"}'
    job = client.apply_job(handler=send, args={"day": day}, max_attempts=2).job
    assert job.retry_policy.max_attempts == 2


def test_apply_job_explains_a_handler_without_a_context(client):
    @Worker().handler
    def send(order_id): ...

    with pytest.raises(TypeError, match=r"add ctx, or use @worker\.job"):
        client.apply_job(handler=send, args={"order_id": 1})


def tocsin(client, command):
    settings = Settings(open_client=lambda _: client)
    return CliRunner().invoke(cli, command.split(), obj=settings)


@pytest.fixture
def deploy(tmp_path, monkeypatch, client):
    """Writes the modules of an application, and syncs it with the command."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def deploy(main, more="", options=""):
        head = "from tocsin import Worker\nworker = Worker(app='shop')\n"
        (tmp_path / "shop_main.py").write_text(head + main)
        (tmp_path / "shop_more.py").write_text("from shop_main import worker\n" + more)
        try:
            return tocsin(client, f"job sync shop_main:worker {options}")
        finally:
            sys.modules.pop("shop_main", None)
            sys.modules.pop("shop_more", None)

    return deploy


ONE = "@worker.job(every='1h')\ndef one(): ...\n"
TWO = "@worker.job(every='2h')\ndef two(): ...\n"


def test_the_command_prints_the_difference_and_fails_on_a_refusal(deploy, client):
    done = deploy(ONE + TWO)
    assert done.exit_code == 0, done.output
    assert done.stdout.startswith("+ default/one\n")
    assert done.stdout.endswith("shop: 2 created\n")
    refused = deploy(ONE.replace("every='1h'", "cron='0 25 * * *'"))
    assert refused.exit_code == 1
    assert "error: shop_main.one: line 3, cron" in refused.stderr
    planned = json.loads(deploy("print('hello')\n" + ONE, options="--dry-run -o json").stdout)
    assert (planned["deleted"], planned["dryRun"]) == (["default/two"], True)
    assert deploy(ONE, options="--no-prune").exit_code == 0
    assert names(client) == ["one", "two"]
    assert deploy(ONE, options="-o name").stdout == "default/two\n"


@pytest.mark.parametrize(
    ("main", "more", "code"),
    [
        ("import shop_more\n", "import not_installed\n", 2),
        ("try:\n import shop_more\nexcept ImportError:\n pass\n", ONE + "import absent\n", 1),
        ("try:\n import shop_more\nexcept Exception:\n pass\n", ONE.replace("1h", "often"), 1),
    ],
    ids=["raised", "caught", "caught declaration"],
)
def test_an_import_error_prevents_pruning(deploy, client, main, more, code):
    assert deploy("import shop_more\n", ONE + TWO).exit_code == 0
    assert deploy(main, more).exit_code == code
    assert names(client) == ["one", "two"]


def test_apply_jobs_does_not_hide_refusals(client, caplog):
    jobs = [Job(name="digest", handler="digest", schedules=[Cron("0 25 * * *")])]
    assert not client.apply_jobs(jobs, check=False)[0].ok
    assert caplog.messages == []
    with pytest.raises(SyncError, match=r"digest: .*25"):
        client.apply_jobs([*jobs, Job(name="good", handler="h")])
    assert names(client) == ["good"]


async def test_a_declared_job_can_be_triggered_for_later(cluster, client):
    worker = Worker(app="shop")
    later = worker.job(work).using(delay="1h")
    await cluster.serve(worker)
    worker.sync()
    run = later.trigger()
    await cluster.advance("59m")
    assert app().sync(client, allow_empty=True).paused == {"default/work": 1}
    await cluster.advance("2m")
    assert client.get_run(run.name).result_json == "done"


def test_a_worker_without_jobs_removes_nothing_unless_allowed(deploy, client):
    assert deploy("import shop_more\n", ONE + TWO).exit_code == 0
    refused = deploy("", ONE + TWO)  # The worker's module does not import the jobs.
    assert refused.exit_code == 1
    assert "declares no jobs" in refused.stderr
    with pytest.raises(SyncError, match="declares no jobs"):
        app().sync(client)
    assert names(client) == ["one", "two"]
    assert deploy("", options="--allow-empty").exit_code == 0
    assert names(client) == []


def test_a_sync_warns_about_a_queue_that_the_worker_does_not_serve(client):
    (warning,) = app(plain={}, send={"queue": "mail"}).sync(client).warnings
    assert warning.startswith("send uses queue mail")
    assert "--queue mail" in warning
    worker = Worker(app="shop", queues=["default", "mail"])
    worker.job(queue="mail")(work)
    assert worker.sync(client).warnings == ()


async def test_a_repeated_trigger_whose_run_is_gone_does_not_advise_a_sync(cluster):
    worker = app()
    function = worker.job(keep_runs=1)(work)
    await cluster.serve(worker)
    await worker.sync_async()
    for request_id in ("first", "second"):
        await function.using(request_id=request_id).trigger_async()
        await cluster.advance(1)
    with pytest.raises(NotFound) as raised:
        await function.using(request_id="first").trigger_async()
    assert (raised.value.reason, raised.value.hint) == ("RUN_NOT_FOUND", None)


async def test_a_trigger_before_the_first_sync_says_what_is_missing(cluster):
    function = app().job(work)
    with pytest.raises(NotFound, match="tocsin job sync"):
        await function.using(cluster.client).trigger_async()
    with cluster.sync_client() as client, pytest.raises(NotFound, match="tocsin job sync"):
        function.using(client).trigger()
