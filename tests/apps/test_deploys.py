"""A deploy, checked against the runs that wait and against what people did."""

import json
from dataclasses import make_dataclass
from datetime import date

import pytest
from pydantic import create_model

from tests.apps.test_arguments import declare
from tests.apps.test_job_sync import HOURLY, app, client, cluster, names, tocsin  # noqa: F401
from tocsin import Job, RunState, Worker
from tocsin._deploy import waiting
from tocsin.cli import worker_run
from tocsin.cli._options import Settings
from tocsin.errors import SyncError

# ruff: noqa: F811


def declaring(function, **options):
    worker = Worker(app="shop")
    return worker, worker.job(**options)(function)


def delayed_call(client, count=1):
    def remind(order_id: int): ...

    worker, job = declaring(remind)
    worker.sync(client)
    for number in range(count):
        run = job.using(client, delay="1h", request_id=f"order-{number}").trigger(7)
    return run


async def test_waiting_runs_get_the_new_arguments_of_their_job(cluster, client):
    run = delayed_call(client)

    def remind(order_id: int, channel: str):
        return [order_id, channel]

    worker, _ = declaring(remind, args={"channel": "mail"})
    assert worker.sync(client).warnings == ()
    await cluster.serve(worker)
    await cluster.advance("59m")
    assert client.get_run(run.name).state is RunState.PENDING
    await cluster.advance("2m")
    assert client.get_run(run.name).result_json == [7, "mail"]


def with_a_default(order_id: int, channel: str = "mail"): ...
def with_another_name(order: int): ...
def with_another_type(order_id: date): ...


@pytest.mark.parametrize(
    ("function", "problem"),
    [
        (with_a_default, None),
        (with_another_name, "unexpected keyword argument 'order_id'"),
        (with_another_type, "argument 'order_id'"),
    ],
)
def test_a_function_that_cannot_take_a_waiting_run_is_refused(client, function, problem):
    delayed_call(client)
    worker, _ = declaring(function, name="remind", handler="shop.remind")
    if problem:
        with pytest.raises(SyncError, match=rf"1 waiting run \(manual-order-0\).*{problem}"):
            worker.sync(client)
    forced = worker.sync(client, force=bool(problem))
    assert forced.updated == ("default/remind",)
    for report in forced, worker.sync(client):  # A sync that changes nothing is never refused.
        assert [problem in each for each in report.warnings] == ([True] if problem else [])


async def test_a_rollback_lists_the_runs_that_its_function_cannot_take(cluster, client):
    run = delayed_call(client)
    client.pause_queue("default", kind="NAMESPACE")
    worker, _ = declaring(with_another_name, name="remind", handler="shop.remind")
    assert any("listed as undone" in each for each in worker.sync(client).warnings)
    client.resume_queue("default", kind="NAMESPACE")
    await cluster.serve(worker)
    await cluster.advance("70m")
    assert [row.run for row in client.list_undone()] == [run.name]
    assert client.get_run(run.name).payload == b'{"order_id": 7}'


@pytest.mark.parametrize("way", ["force", "rollback"])
@pytest.mark.parametrize("options", [{}, {"parts": ["a", "b"]}], ids=["whole", "parts"])
async def test_a_run_that_the_new_function_refuses_is_listed_and_then_repaired(
    cluster, client, way, options
):
    calls, same = [], {"name": "remind", "handler": "shop.remind", "overlap": "queue_all"} | options

    def old(order_id: int): ...

    def new(order: int):
        calls.append(order)

    def both(order: int = 0, order_id: int = 0):
        calls.append(order or order_id)

    worker, job = declaring(old, **same)
    worker.sync(client)
    run = job.using(client).trigger(7)
    worker, job = declaring(new, **same)
    if way == "rollback":
        client.pause_queue("default", kind="NAMESPACE")
    worker.sync(client, force=way == "force")
    if way == "rollback":
        client.resume_queue("default", kind="NAMESPACE")
    await cluster.serve(worker)
    job.using(client).trigger(8)
    await cluster.advance("1m")
    assert [(row.kind, row.run) for row in client.list_undone()] == [("failed", run.name)]
    assert calls == [8] * (2 if options else 1)
    await cluster.advance("2h")
    worker, _ = declaring(both, **same)
    worker.sync(client)
    await cluster.serve(worker)
    client.repair_undone(job.name)
    await cluster.advance("2m")
    assert sorted(calls) == sorted([7, 8] * (2 if options else 1))
    assert list(client.list_undone()) == []


async def test_a_function_that_cannot_take_a_failed_run_is_refused(cluster, client):
    def remind(order_id: int):
        raise ConnectionError

    worker, job = declaring(remind, max_attempts=1)
    worker.sync(client)
    await cluster.serve(worker)
    job.using(client, request_id="a").trigger(7)
    await cluster.advance(1)
    changed, _ = declaring(with_another_name, name="remind", handler="shop.remind")
    with pytest.raises(SyncError, match=r"1 undone run \(manual-a\)"):
        changed.sync(client)


async def test_an_old_workers_refusal_does_not_excuse_a_new_required_argument(cluster, client):
    def remind(order_id: int): ...
    def with_a_language(order_id: int, language: str, channel: str = "mail"): ...

    old, _ = declaring(remind)
    old.sync(client)
    await cluster.serve(old)
    same = {"name": "remind", "handler": "shop.remind"}
    worker, job = declaring(with_a_default, **same)
    worker.sync(client)
    run = job.using(client).trigger(7, channel="post")
    await cluster.advance(0.2)
    assert client.get_run(run.name).attempts[-1].error.kind == "arguments-invalid"
    with pytest.raises(SyncError, match="language"):
        declaring(with_a_language, **same)[0].sync(client)


async def test_a_replaced_parameter_still_reaches_the_function(cluster, client):
    def post(account: str, book: str):
        return [account, book]

    def keyed(key, *params):
        options = {"concurrency_key": f"k-{{{{param.{key}}}}}", "overlap": "in_order"}
        return declaring(post, params=list(params), **options)

    worker, job = keyed("account", "account")
    worker.sync(client)
    run = job.using(client).trigger("acme", "sales")
    worker, _ = keyed("book", "book")
    worker.sync(client)
    await cluster.serve(worker)
    await cluster.advance(5)
    assert client.get_run(run.name).result_json == ["acme", "sales"]


def test_jobs_that_take_other_arguments_are_no_rename(client):
    declaring(with_a_default)[0].sync(client)
    assert declaring(with_another_name)[0].sync(client).renames == ()


def test_a_sync_says_when_it_has_not_checked_every_run(client, monkeypatch):
    monkeypatch.setattr(waiting, "RUNS_MAX", 6)
    delayed_call(client, count=7)
    worker, _ = declaring(with_another_name, name="remind", handler="shop.remind")
    limit, runs = worker.sync(client, force=True).warnings
    assert "only 6 of its waiting runs" in limit
    assert "6 waiting runs (" in runs
    assert runs.count("manual-") == waiting.NAMES_MAX


async def test_waiting_runs_leave_a_handler_that_only_old_workers_have(cluster, client):
    run = delayed_call(client)
    old = Worker()
    old.add_handler("shop.remind", lambda ctx, order_id: None)
    await cluster.serve(old)
    worker, _ = declaring(with_a_default, name="remind", handler="shop.with_a_default")
    assert worker.sync(client).warnings == ()
    await cluster.advance(1)
    assert client.get_run(run.name).handler == "shop.with_a_default"


def test_a_rename_prints_the_option_that_keeps_the_job(client):
    def purge_carts(): ...
    def send_digest(): ...
    def purge_old_carts(): ...
    def send_daily_digest(): ...
    def unrelated(): ...

    def deploy(*functions, **options):
        worker = Worker(app="shop")
        for function in functions:
            worker.job(every="1h" if function is not unrelated else "2h")(function)
        return worker.sync(client, **options)

    deploy(purge_carts, send_digest)
    client.pause_job("purge_carts", "legal hold", hold=True)
    report = deploy(unrelated, send_daily_digest, purge_old_carts, dry_run=True)
    assert report.kept == ("default/purge_carts",)
    purge, send = sorted(report.renames)
    assert f"note: {purge}" in str(report)
    assert purge.startswith("default/purge_old_carts looks like a rename")
    assert "does not inherit its pause" in purge
    assert purge.endswith('with name="purge_carts"')
    assert send.endswith('with name="send_digest"')
    options = {"every": "1h", "name": "purge_carts"}
    report = declaring(purge_old_carts, **options)[0].sync(client)
    assert report.unchanged == ("default/purge_carts",)
    assert client.get_job("purge_carts").held


def test_a_forced_sync_says_what_becomes_of_runs_whose_handler_is_gone(client):
    delayed_call(client)
    (warning,) = app(other=HOURLY).sync(client, force=True).warnings
    assert "it has no handler shop.remind; they run while an old worker has it" in warning


def test_tocsin_dev_removes_a_job_whose_runs_wait_but_not_a_paused_one(cluster, client, capsys):
    app(old={}, held={}).sync(client)
    for name in "old", "held":
        client.trigger(name)
    client.pause_job("held", hold=True)
    worker_run._sync_to_dev_node(app(), Settings(open_client=lambda _: cluster.sync_client()))
    assert names(client) == ["held"]
    assert capsys.readouterr().out.startswith("- default/old, with 1 waiting run\n")


@pytest.mark.parametrize("hold", [False, True])
def test_a_sync_keeps_a_removed_job_that_a_person_paused(client, hold):
    app(up={}, purge={"after": "up"}, unused={"paused": True}).sync(client)
    client.pause_job("purge", "legal hold" * hold, hold=hold)
    for dry_run in True, False:
        report = app(up={}).sync(client, dry_run=dry_run)
        assert (report.kept, report.deleted, report.paused) == (
            ("default/purge",),
            ("default/unused",),
            {},
        )
        assert "default/purge is no longer defined, but is kept" in str(report)
    job = client.get_job("purge")
    assert (job.paused, job.held, job.after) == (True, hold, ())
    client.resume_job("purge")
    assert app(up={}).sync(client).paused == {"default/purge": 0}  # It has become a task.


async def test_a_job_that_its_failures_paused_is_retired_like_any_other(cluster, client):
    worker, _ = declaring(
        lambda: 1 / 0, name="a", handler="a", max_attempts=1, pause_after_failures=1
    )
    await cluster.serve(worker)
    worker.sync(client)
    client.trigger("a")
    await cluster.advance("1m")
    assert client.get_job("a").held
    assert app(b=HOURLY).sync(client, force=True).paused == {"default/a": 0}
    assert client.get_job("a").retired
    client.dismiss("a")
    await cluster.advance("10m")
    await cluster.advance("1d")
    assert names(client) == ["b"]


@pytest.mark.parametrize(
    ("command", "line"),
    [
        (
            "job apply -f {} --prune --namespace default --yes",
            "{{job: {0}, cron: '0 7 * * *', command: 'echo {0}'}}\n---\n",
        ),
        ("crontab import {} --prune", "0 7 * * * echo {}\n"),
    ],
    ids=["apply", "crontab"],
)
def test_a_prune_keeps_a_job_that_a_person_paused(client, tmp_path, command, line):
    def load(*words):
        (tmp_path / "jobs").write_text("".join(map(line.format, words)).removesuffix("---\n"))
        done = tocsin(client, command.format(tmp_path / "jobs"))
        assert done.exit_code == 0, done.output
        return done.stderr

    load("a")
    (first,) = names(client)
    load("a", "b", "c")
    paused = next(name for name in names(client) if name != first)
    client.pause_job(paused, "legal hold", hold=False)
    assert f"{paused} is no longer defined, but is kept" in load("a")
    assert set(names(client)) == {first, paused}


def test_a_crontab_prune_retires_a_job_with_a_timer_and_an_import_brings_it_back(client, tmp_path):
    def load(*words):
        (tmp_path / "jobs").write_text("".join(f"0 7 * * * echo {each}\n" for each in words))
        done = tocsin(client, f"crontab import {tmp_path / 'jobs'} --prune")
        assert done.exit_code == 0, done.output
        return done.stderr

    load("a")
    (name,) = names(client)
    load("a", "b")
    timer = client.trigger(name, delay="1h")
    assert f"retired default/{name} until its work is done, keeping 1 future timer" in load("b")
    assert client.get_job(name).retired
    load("a", "b")
    assert not client.get_job(name).paused
    assert client.get_run(timer.name).state is RunState.PENDING


@pytest.mark.parametrize(
    ("edit", "effect"),
    [
        ("job update a --priority 9", "replaces this edit"),
        ("job create a --handler shop.work --update", "fails if it still declares the job"),
        ("job apply -f {}", "fails if it still declares the job"),
    ],
)
def test_editing_a_job_that_code_owns_warns(client, tmp_path, edit, effect):
    (tmp_path / "a.json").write_text(json.dumps({"job": "a", "handler": "shop.work"}))
    edit = edit.format(tmp_path / "a.json")
    client.create_job(Job(name="a", handler="h"))
    assert "deploy" not in tocsin(client, edit).stderr
    client.delete_job("a")
    app(a={}).sync(client)
    assert f"the application shop; its next deploy {effect}" in tocsin(client, edit).stderr


def line_dataclass(field, note):
    return make_dataclass("Line", [("note", note), (field, int, 1)])


def line_model(field, note):
    return create_model("Line", note=(note, ...), **{field: (int, 1)})


@pytest.mark.parametrize("note", [str, date | str], ids=["usual", "tagged"])
@pytest.mark.parametrize("line", [line_dataclass, line_model])
def test_a_sync_names_the_runs_whose_fields_would_be_dropped(client, line, note):
    old, new, before = Worker(app="shop"), Worker(app="shop"), line("qty", note)
    job, _ = declare(list[before], old)
    old.sync(client)
    job.using(client, delay="1h", request_id="a").trigger([before(note="2027-01-02", qty=5)])
    assert old.sync(client).warnings == ()
    declare(list[line("quantity", note)], new)
    with pytest.raises(SyncError, match=r"1 waiting run \(manual-a\).*'qty'"):
        new.sync(client)


def test_deleting_a_job_that_code_owns_warns(client):
    client.create_job(Job(name="a", handler="h"))
    assert tocsin(client, "job delete a").stderr == "deleted a\n"
    app(a={}).sync(client)
    assert "shop; its next deploy brings it back" in tocsin(client, "job delete a").stderr
