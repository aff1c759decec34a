"""Jobs that an application creates for its customers: their options, deploys and removal."""

import json
from datetime import timedelta

import pytest

from tests.apps.test_deploys import declaring
from tests.apps.test_job_sync import client, cluster, names, tocsin  # noqa: F401
from tocsin import At, Cron, Job, Worker
from tocsin.cli import _output

# ruff: noqa: F811


def digest(customer: str, style: str = "short"):
    return [customer, style]


def renamed_argument(account: str): ...
def summary(customer: str): ...


def subscribe(client, **options):
    worker, job = declaring(digest, **options)
    worker.sync(client)
    for number in range(7):
        schedule, args = Cron("0 8 * * *"), {"customer": f"c{number}"}
        client.apply_job(f"digest-{number}", handler=job, schedule=schedule, args=args)
    assert worker.sync(client).warnings == ()


@pytest.mark.parametrize("handler", ["shop.digest", "mail"])
def test_a_sync_names_the_jobs_whose_arguments_no_longer_fit(client, handler):
    subscribe(client, handler=handler)
    worker, _ = declaring(renamed_argument, name="digest", handler=handler)
    for dry_run in True, False, False:
        (warning,) = worker.sync(client, dry_run=dry_run).warnings
        assert "7 other jobs (default/digest-0, " in warning
        assert "unexpected keyword argument 'customer'" in warning


def test_each_job_is_checked_although_a_similar_one_fits(client):
    subscribe(client)
    daily = Cron("0 8 * * *")
    client.apply_job("e-manual", handler="shop.digest", args={"style": "long"})
    client.apply_job("f-missing", handler="shop.digest", args={"style": "long"}, schedule=daily)
    client.apply_job("g-number", handler="shop.digest", args={"customer": 7}, schedule=daily)
    missing, number = declaring(digest)[0].sync(client).warnings
    assert "1 other job (default/f-missing): missing a required argument" in missing
    assert "1 other job (default/g-number): argument 'customer'" in number


def test_every_sync_names_the_jobs_of_a_renamed_function(client):
    subscribe(client)
    for dry_run in True, False, False:
        (warning,) = declaring(summary)[0].sync(client, dry_run=dry_run).warnings
        assert "7 other jobs" in warning
        assert "declare a function named digest" in warning
    assert declaring(summary, name="digest")[0].sync(client).warnings == ()
    assert declaring(summary, handler="shop.digest")[0].sync(client).warnings == ()


def test_a_sync_checks_plain_handlers_and_the_timers_of_other_jobs(client):
    worker, _ = declaring(summary)
    worker.add_handler("plain", lambda ctx, account: None)
    client.apply_job("a", handler="plain", args={"customer": "c"})
    client.apply_job("fits", handler="plain", args={"account": "c"}, schedule=Cron("0 8 * * *"))
    client.apply_job("b", handler="shop.summary")
    client.trigger("b", delay="1h", args={"account": "c"})
    of_job, of_run = worker.sync(client).warnings
    assert "1 other job (default/a)" in of_job
    assert of_run.startswith("default/b: the new code cannot take 1 waiting run")


async def test_a_sync_ignores_finished_jobs_and_those_of_other_programs(cluster, client):
    client.create_job(Job(name="queue", handler="shop.gone", queue="staging"))
    client.create_job(Job(name="longer", handler="shop.eu.gone"))
    client.create_job(Job(name="owned", handler="shop.gone", labels={"tocsin.app": "other"}))
    client.apply_job("once", handler="shop.gone", schedule=At(cluster.now + timedelta(minutes=1)))
    await cluster.advance("2m")
    client.cancel_matching("*")
    assert declaring(summary)[0].sync(client).warnings == ()


@pytest.mark.parametrize("params", [[], ["customer"]])
async def test_as_job_has_the_declared_options_and_outlives_a_sync(cluster, client, params):
    worker = Worker(app="shop", namespace="mail", job_defaults={"labels": {"team": "a"}})
    job = worker.job(max_attempts=9, priority=2, args={"style": "long"}, params=params)(digest)
    own = job.as_job("c7", cron="0 8 * * *", tz="Asia/Tokyo", args={"customer": "c7"}, priority=3)
    client.apply_jobs([own], check=True)
    assert worker.sync(client).warnings == ()
    stored = client.get_job("mail/c7")
    assert (stored.retry_policy.max_attempts, stored.priority) == (9, 3)
    assert stored.labels == {"team": "a", "tocsin.owner": "application"}
    assert stored.schedules[0].time_zone == "Asia/Tokyo"
    await cluster.serve(worker)
    await cluster.advance("1d")
    assert [run.result_json for run in await cluster.runs("mail/c7")] == [["c7", "long"]]


def test_as_job_replaces_the_declared_schedule_and_apply_job_keeps_its_defaults(client):
    _, job = declaring(
        digest, cron="0 8 * * *", tz="Asia/Tokyo", args={"customer": "all"}, max_attempts=9
    )
    assert [each.interval for each in job.as_job("a", every="1h").schedules] == [timedelta(hours=1)]
    assert [each.time_zone for each in job.as_job("a", tz="UTC").schedules] == ["UTC"]
    assert [each.time_zone for each in job.as_job("a", cron="0 9 * * *").schedules] == [
        "Asia/Tokyo"
    ]
    client.apply_job("b", handler=job, args={"customer": "c"})
    assert client.get_job("b").retry_policy.max_attempts == 3


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("a", {"every": "1h"}, "customer"),
        ("a", {"args": {"costumer": "c"}}, "costumer"),
        ("a", {"max_atempts": 2}, "max_atempts"),
        ("a", {"handler": "other"}, "handler"),
        ("digest", {}, "another name"),
    ],
)
def test_as_job_refuses_a_job_that_could_not_run(name, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        declaring(digest)[1].as_job(name, **options)


async def test_deleting_by_filter_shows_its_plan_and_keeps_unfinished_work(cluster, client):
    for name, minutes in ("done", 1), ("busy", 1), ("later", 60):
        client.apply_job(name, handler="h", schedule=At(cluster.now + timedelta(minutes=minutes)))
    client.apply_job("manual", handler="h")
    await cluster.advance("2m")
    client.cancel_matching("*", "default/done")
    command = "job delete --filter finished=true"
    plan = json.loads(tocsin(client, f"{command} --dry-run -o json").stdout)
    assert (plan["deleted"], plan["kept"]) == (["default/done"], ["default/busy"])
    unconfirmed = tocsin(client, command)
    assert (unconfirmed.exit_code, len(names(client))) == (2, 4)
    assert "- default/done" in unconfirmed.stderr
    assert tocsin(client, f"{command} --yes").exit_code == 0
    assert names(client) == ["busy", "later", "manual"]
    assert tocsin(client, f"{command} --yes --cancel-running").exit_code == 0
    assert names(client) == ["later", "manual"]


def test_deleting_by_filter_spares_a_job_that_changed_after_the_plan(client, monkeypatch):
    for name in "ab":
        client.apply_job(name, handler="h")
    client.apply_job("c", handler="other", after=["b"])
    monkeypatch.setattr(_output, "confirm", lambda question: client.apply_job("a", handler="new"))
    done = tocsin(client, "job delete --filter handler=h")
    assert (done.exit_code, names(client)) == (1, ["a", "c"])
    assert "default/b will no longer trigger default/c" in done.stderr


@pytest.mark.parametrize("words", ["", "--filter=", "--filter AND", "a --filter *"])
def test_deleting_needs_either_names_or_a_filter(client, words):
    client.apply_job("a", handler="h")
    assert (tocsin(client, f"job delete {words} --yes").exit_code, names(client)) == (2, ["a"])


@pytest.mark.parametrize(
    ("parent", "term"), [("default/digest", ""), ("default", ""), ("", "job=digest")]
)
def test_a_filter_on_an_undeclared_parameter_warns(client, caplog, parent, term):
    declaring(digest, params=["style"])[0].sync(client)
    assert client.cancel_matching(f'param.style="a param.b=c" {term}', parent).warnings == ()
    wanted = f"param.customer=c7 {term}"
    (warning,) = client.cancel_matching(wanted, parent).warnings
    assert "'customer'" in warning
    assert client.retry_matching(wanted, parent).warnings == (warning,)
    assert list(client.list_runs(parent, wanted)) == []
    assert caplog.messages.count(warning) == 3
    assert tocsin(client, "run cancel --filter param.customer=c7 --yes").exit_code == 0
