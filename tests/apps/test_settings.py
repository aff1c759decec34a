"""Settings for all the jobs of an application."""

from datetime import UTC, datetime

import pytest

from tests.apps.test_job_sync import client, cluster, work  # noqa: F401
from tocsin import Cron, Worker


def declared(worker, name="a", **options):
    return worker._declarations[worker.job(name, **options)(work).name].document.job


def test_the_namespace_applies_to_bare_names_only():
    worker = Worker(app="shop", namespace="shop")
    job = declared(worker, after=["up", "ops/backup", "up2:failure"])
    assert job.name == "shop/a"
    upstream = [getattr(each, "job", each) for each in job.after]
    assert upstream == ["shop/up", "ops/backup", "shop/up2"]
    assert worker.job("ops/b")(work).name == "ops/b"
    assert worker.job(work).name == "shop/work"


def test_the_zone_applies_where_a_job_needs_one_and_names_none():
    worker = Worker(app="shop", tz="Europe/Berlin")
    listed = [{"cron": "0 7 * * *"}, {"cron": "0 8 * * *", "tz": "UTC"}]
    zones = [each.time_zone for each in declared(worker, schedules=listed).schedules]
    assert zones == ["Europe/Berlin", "UTC"]
    assert declared(worker, "b", cron="0 7 * * *").schedules[0].time_zone == "Europe/Berlin"
    assert declared(worker, "c", cron="0 7 * * *", tz="UTC").schedules[0].time_zone == "UTC"
    (once,) = declared(worker, "d", at="2099-01-01 08:00").schedules
    assert once.time == datetime(2099, 1, 1, 7, tzinfo=UTC)
    assert len(declared(worker, "e", every="2h").schedules) == 1
    assert declared(worker, "f").schedules == ()


def test_a_cron_object_without_the_applications_zone_is_reported(client):  # noqa: F811
    worker = Worker(app="shop", tz="Europe/Berlin")
    declared(worker, schedule=Cron("0 7 * * *"))
    declared(worker, "b", cron="0 7 * * *", tz="UTC")
    (warning,) = worker.sync(client).warnings
    assert "default/a is in UTC" in warning


def test_the_queue_is_the_default_of_jobs_and_of_the_worker():
    worker = Worker(app="shop", queue="shop")
    assert (worker.queues, declared(worker).queue) == (("shop",), "shop")
    worker = Worker(app="shop", queue="shop", queues=["default", "shop"])
    assert (worker.queues, declared(worker).queue) == (("default", "shop"), "shop")
    assert declared(worker, "b", queue="default").queue == "default"


def test_a_jobs_options_replace_the_defaults():
    defaults = {"priority": 9, "description": "ours", "labels": {"team": "shop"}, "timeout": "1m"}
    worker = Worker(app="shop", job_defaults=defaults)
    job = declared(worker)
    assert (job.priority, job.description, job.labels) == (9, "ours", {"team": "shop"})
    job = declared(worker, "b", priority=2, description=None, labels={"tier": "1"})
    assert (job.priority, job.description, job.labels) == (2, "", {"team": "shop", "tier": "1"})


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"namespace": "Shop/x"}, "not a valid namespace"),
        ({"tz": "Berlin/Mitte"}, "unknown time zone"),
        ({"queue": ["a"]}, "queue: got list"),
        ({"job_defaults": ["priority"]}, "expected a mapping"),
        ({"job_defaults": {"max_atempts": 2}}, "job_defaults: .*max_attempts"),
        ({"job_defaults": {"name": "a"}}, "only on a job"),
        ({"job_defaults": {"timezone": "UTC"}}, r"Worker\(tz="),
    ],
)
def test_an_invalid_setting_is_refused_at_once(settings, problem):
    with pytest.raises((TypeError, ValueError), match=problem):
        Worker(app="shop", **settings)
