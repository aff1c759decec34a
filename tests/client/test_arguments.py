"""Common mistakes in the arguments of the client."""

import pytest

from tocsin import After, Job, Notify, Retry, RetryPolicy, _convert
from tocsin.testing import Cluster


def test_one_string_in_place_of_a_list_is_not_split_into_characters():
    job = Job(
        name="load",
        handler="load",
        after="extract",
        exclusions="holidays",
        notify=Notify(events="DEAD_LETTER", jobs="report"),
        retry_policy=RetryPolicy(non_retryable_errors="KeyError"),
    )
    sent = _convert.to_job(job)
    assert job.after == (After("extract"),)
    assert sent.exclusions == ["holidays"]
    assert sent.notify.jobs == ["report"]
    assert len(sent.notify.events) == 1
    assert sent.retry_policy.non_retryable_errors == ["KeyError"]


async def test_one_name_is_triggered_cancelled_and_retried():
    async with Cluster.embedded() as cluster:
        client = cluster.client
        await client.apply_job("report", handler="report")
        await client.trigger_many("report")
        (run,) = [each async for each in client.list_runs()]
        assert [each.ok for each in await client.cancel_runs(run.name)] == [True]
        assert [each.ok for each in await client.retry_runs(run.name)] == [True]


def test_a_handler_s_retry_rules_are_not_a_job_s_policy():
    job = Job(name="a", handler="a", retry_policy=Retry(max_attempts=1))
    with pytest.raises(TypeError, match="retry_policy: got Retry, expected a RetryPolicy"):
        _convert.to_job(job)
