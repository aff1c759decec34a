"""The keys of a job file as keywords of `apply_job` and `update_job`."""

import dataclasses
import json
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from tests.support.recovery_site import running
from tocsin import Cron, Every, Job, RetryPolicy
from tocsin._convert import to_job
from tocsin._specs.job_documents import read_documents
from tocsin.client._handlers import job_of


def built(job="a", handler=None, schedule=(), args=None, **keys):
    return job_of(job, handler, schedule, args, keys)


@pytest.fixture(scope="module")
def client():
    with running() as site:
        yield site.client


@pytest.mark.parametrize(
    "keys",
    [
        {"handler": "h", "cron": "0 7 * * *", "tz": "europe/berlin", "max_attempts": 5},
        {"handler": "h", "every": "5m", "schedules": [{"at": "2030-01-01T00:00Z"}], "jitter": "9s"},
        {"handler": "h", "after": "b:failure", "needs": [{"job": "c", "only": "last"}]},
        {"handler": "h", "params": {"n": 7, "zip": "007"}, "paused": True, "parts": "eu,us"},
        {"handler": "shell", "args": {"command": "date"}, "overlap": "allow"},
        {"command": "date", "env": {"N": 1}, "exclude": "off", "on_excluded": "skip"},
        {"url": "https://example.com", "body": "{}", "each_host": "role=web"},
        {"http": {"url": "https://example.com", "expected_status": [204]}},
    ],
)
def test_keywords_mean_what_they_do_in_a_file(keys):
    (document,) = read_documents({"f": json.dumps({"job": "a", **keys})})
    assert to_job(built(**keys)) == to_job(document.job)


def test_python_values_and_attributes_mix_with_keys():
    end, minute = datetime(2030, 1, 1, tzinfo=UTC), timedelta(minutes=1)
    same = {"handler": "h", "payload": b"\xff", "max_runs": 0, "parts": "3", "etag": 7}
    job = built(cron="@daily", tz=ZoneInfo("Asia/Tokyo"), end=end, lease=minute, at=None, **same)
    daily = Cron("@daily", "Asia/Tokyo", end_time=end)
    assert job == Job(name="a", schedules=(daily,), lease_duration=minute, **same)
    assert (job.parts, job.warnings) == (("3",), ())


def test_values_are_literal(tmp_path):
    (file := tmp_path / "payload").write_text("{}")
    job = built(handler="h", payload=f"@{file}", content_type="text/plain")
    assert (job.payload, job.content_type) == (f"@{file}".encode(), "text/plain")
    with pytest.raises(ValueError, match="payload is not JSON"):
        built(handler="h", payload=f"@{file}")


@pytest.mark.parametrize(
    ("keys", "error", "message"),
    [
        ({"retries": 2}, TypeError, "did you mean max_attempts"),
        ({"max_attempts": 0, "every": 5}, ValueError, "every: .*; max_attempts: "),
        ({"max_attempts": 2, "retry_policy": RetryPolicy()}, TypeError, "retry_policy is also"),
        ({"cron": "@daily", "schedule": Every("1h")}, TypeError, "not both"),
        ({"tz": "Asia/Tokyo", "schedule": Cron("@daily")}, ValueError, "tz needs a cron"),
        ({"command": "date"}, ValueError, "command and handler"),
        ({"handler": None, "command": "date", "args": {}}, TypeError, "args needs a handler"),
        ({"handler": None, "command": b"date"}, ValueError, "command: got bytes"),
        ({"handler": None, "command": None}, ValueError, "nothing to run"),
    ],
)
def test_mistakes_are_named(keys, error, message):
    with pytest.raises(error, match=message):
        built(**{"handler": "h", **keys})


def test_a_label_may_be_a_number_as_in_a_file():
    assert built(handler="h", labels={"customer": 42}).labels == {"customer": "42"}


def test_mistakes_in_waiting_are_explained(client):
    client.apply_job("unserved", handler="h", queue="defualt")
    run = client.trigger("unserved")
    with pytest.raises(TypeError, match="timeout: got '1s', expected a number of seconds"):
        run.wait(timeout="1s")
    with pytest.raises(TimeoutError, match=f"no worker offers|tocsin run get {run.name}"):
        run.wait(timeout=0.01)


def test_the_warnings_of_a_file_are_returned(client):
    keys = {"every": "1d", "start": "2030-01-01 09:00", "tz": "Europe/Berlin"}
    (warning,) = client.apply_job("warned", command="date", **keys).job.warnings
    assert "ignores clock changes" in warning


def test_an_update_changes_only_its_keys(client):
    client.apply_job("a", command="date", cron="0 7 * * *", retry_initial="1m", lease="2m")
    done = client.update_job("a", tz="Asia/Tokyo", max_attempts=9, jitter="5s", lease=None)
    assert done.differences.keys() == {"schedules", "retry_policy", "jitter", "lease_duration"}
    job = client.get_job("a")
    assert [(each.expr, each.time_zone) for each in job.schedules] == [("0 7 * * *", "Asia/Tokyo")]
    assert (job.retry_policy.max_attempts, job.retry_policy.initial_backoff.seconds) == (9, 60)
    assert (job.jitter.seconds, job.lease_duration.seconds, job.handler) == (5, 30, "shell")
    with pytest.raises(TypeError, match="cannot set paused"):
        client.update_job("a", paused=True)
    with pytest.raises(ValueError, match="overlap: "):
        client.update_job("a", overlap="often")


def test_cron_takes_tz():
    cron = Cron("@daily", tz="Asia/Tokyo")
    assert dataclasses.replace(cron, expr="@weekly") == Cron("@weekly", "Asia/Tokyo")
    with pytest.raises(TypeError, match="not both"):
        Cron("@daily", "Europe/Berlin", tz="Asia/Tokyo")
