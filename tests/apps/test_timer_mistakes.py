"""Common mistakes of an application that sets timers."""

import pytest

from tests.apps.test_deploys import declaring
from tests.apps.test_job_sync import client, cluster  # noqa: F401
from tocsin import InvalidArgument
from tocsin.errors import SyncError
from tocsin.v1 import job_pb2
from tocsin_node.web.request_json import parse

# ruff: noqa: F811


def remind(booking: int): ...
def send_reminder(booking: int): ...


@pytest.fixture
def job(client):
    worker, job = declaring(remind)
    worker.sync(client)
    return job


def test_a_function_in_place_of_a_name_is_explained(client, job):
    for call in (
        *(client.get_job, client.pause_job, client.delete_job),
        lambda job: client.get_by_key(job, "k"),
        lambda job: client.cancel_by_key(job, "k"),
        lambda job: list(client.list_runs(job)),
    ):
        with pytest.raises(TypeError, match="not the function remind; pass 'default/remind'"):
            call(job)


def test_a_batch_of_anything_but_triggers_is_refused_whole(client, job):
    for wrong in job.using(key="k"), {"name": "remind"}:
        with pytest.raises(TypeError, match=r"triggers\[1\].*prepare"):
            client.trigger_many([job.prepare(1), wrong])
    assert not list(client.list_runs())


def test_a_handler_prefix_selects_runs_as_it_does_jobs(client, job):
    client.apply_job("other", handler="shopping")
    client.trigger("other")
    run = job.using(client).trigger(1)
    assert [each.name for each in client.list_runs(filter="handler=shop.*")] == [run.name]


def test_a_rename_that_would_leave_keys_with_the_old_job_is_refused(client, job):
    job.using(client, key="k", delay="1d").trigger(1)
    with pytest.raises(SyncError, match=r'with name="remind"\.'):
        declaring(send_reminder)[0].sync(client)
    worker, renamed = declaring(send_reminder, name="remind")
    assert worker.sync(client).warnings == ()
    assert renamed.using(client).cancel("k") == 1


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [("key", 7, "expected a string"), ("args", [3], "expected a string")],
)
def test_http_names_the_field_that_must_be_text(field, value, message):
    with pytest.raises(InvalidArgument, match=message) as raised:
        parse({field: value}, job_pb2.TriggerJobLaterRequest.DESCRIPTOR)
    assert raised.value.field == field
