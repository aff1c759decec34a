"""Failed work stays in view until it is done or dismissed, and a repeat says that it is one."""

import json
import re
from datetime import UTC, datetime

import pytest

from tests.cli.test_repair import tocsin  # noqa: F401
from tests.support.problems import undone_counts
from tocsin import After, Job, Param, RetryPolicy, Trigger
from tocsin.errors import InvalidArgument, NotFound
from tocsin_node.core.rules.resources import eviction

# ruff: noqa: F811

ONCE = RetryPolicy(max_attempts=1)


def day(number, month=3):
    return datetime(2027, month, number, 1, tzinfo=UTC)


@pytest.fixture
def forget_ids(tocsin):
    """Lets the cluster forget all IDs, and returns a client that has not sent them."""

    def forget():
        tocsin.advance("26h")
        other.create_job(Job(name="another-write", handler="h"))
        tocsin.client = other
        return other

    with tocsin.cluster.sync_client() as other:
        yield forget


def test_a_repeated_trigger_says_so_with_the_state_of_its_run(tocsin):
    tocsin.client.create_job(Job(name="remind", handler="h"))
    line = "job trigger remind --delay 2h --request-id order-7"
    assert "repeat" not in tocsin(line).stderr
    tocsin("run cancel remind/manual-order-7")
    again = tocsin(line)
    assert (again.exit_code, again.stdout) == (0, "default/remind/manual-order-7\n")
    assert "repeat" in again.stderr
    assert "CANCELLED" in again.stderr
    assert "due at" not in again.stderr
    assert json.loads(tocsin(f"{line} -o json").stdout)["repeated"] is True


REQUESTS = [{}, {"payload": b"{}"}, {"delay": "3d"}, {"delay": "4d"}, {"args": {"n": 1}}]


@pytest.mark.parametrize("params", [[], [Param("p", default="x")]])
@pytest.mark.parametrize("first", REQUESTS)
def test_a_forgotten_id_returns_its_run_only_for_the_same_request(
    tocsin, forget_ids, first, params
):
    client = tocsin.client
    client.create_job(Job(name="remind", handler="h", payload=Job.json(n=0), params=params))
    run = client.trigger("remind", request_id="id", **first)
    assert not run.repeated
    if "delay" in first:
        client.reschedule_run(run.name, delay="9d")
    client.update_job("remind", payload=Job.json(n=0, m=0))
    client = forget_ids()
    for other in (each for each in REQUESTS if each != first):
        with pytest.raises(InvalidArgument) as raised:
            client.trigger("remind", request_id="id", **other)
        assert raised.value.reason == "REQUEST_ID_REUSED"
    assert client.trigger("remind", request_id="id", **first).repeated


def test_a_batch_marks_each_repeat(tocsin, forget_ids):
    client = tocsin.client
    client.create_job(Job(name="j", handler="h"))
    client.trigger_many(["j", "j"], request_id="b")
    client = forget_ids()
    runs = client.trigger_many(["j", Trigger("j", b"{}"), "j"], request_id="b", check=False)
    assert [run.repeated for run in runs] == [True, False]
    assert [each.reason for each in runs.refused] == ["REQUEST_ID_REUSED"]


def test_a_backfill_never_takes_the_runs_of_another_request(tocsin, forget_ids):
    tocsin.job("solo")

    def again(first, last):
        return tocsin.client.backfill(
            "solo", day(first, 2), day(last, 2), again=True, request_id="x"
        )

    assert [again(1, 2).repeated for _ in range(2)] == [False, True]
    forget_ids()
    line = "job backfill solo --again --from 2027-02-01 --through 2027-02-02 --request-id x --wait"
    assert "repeat" in tocsin(line).stderr
    with pytest.raises(InvalidArgument) as raised:
        again(2, 3)
    assert raised.value.reason == "REQUEST_ID_REUSED"
    assert not again(5, 6).repeated


def test_a_repeated_repair_says_so(tocsin):
    tocsin.job("solo", 5)
    tocsin.advance("6d")
    repairs = [
        tocsin.client.repair_undone("solo", from_time=day(5), request_id="x") for _ in range(2)
    ]
    assert [each.repeated for each in repairs] == [False, True]


def test_dropped_runs_are_reported_until_they_are_dismissed(tocsin, monkeypatch):
    client = tocsin.client
    monkeypatch.setattr(eviction, "_extra_bytes_max", lambda state: 0)
    for name, keep_runs in ("mail", 2), ("sms", 0):
        client.create_job(Job(name=name, handler="step", retry_policy=ONCE, keep_runs=keep_runs))
        client.trigger_many([Trigger(name, payload=b"{}")] * 5)
    tocsin.advance("1m")
    assert "3 failed triggered runs" in tocsin("job get mail").stdout
    assert "3 failed triggered runs" in tocsin("run retry --filter state=FAILED --dry-run").stderr
    for filter_, count in ("job=mail", 3), ("job=sms", 0), ("state=CANCELLED", 0), ("queue=q", 0):
        assert client.retry_matching(filter_, validate_only=True).dropped_count == count
    rows = client.list_undone("default/mail")
    assert sorted((row.kind, row.count) for row in rows) == [
        ("dropped", 3),
        ("failed", 1),
        ("failed", 1),
    ]
    assert undone(client)["default/mail"] == 5
    assert tocsin("job dismiss mail").exit_code == 0
    assert "default/mail" not in undone(client)
    with pytest.raises(NotFound):
        client.dismiss_failures("typo")


def undone(client, parent=""):
    return undone_counts(client.list_problems(parent))


def test_failed_times_of_a_pipeline_are_listed_until_repaired_or_dismissed(tocsin):
    client = tocsin.client
    tocsin.job("p/alone", 29)
    tocsin.job("p/extract", 28, keep_runs=1)
    broken = Job.json(broken=[29, 30, 31])
    fields = {"after": [After("p/extract")], "retry_policy": ONCE, "keep_runs": 1}
    client.create_job(Job(name="p/load", handler="step", payload=broken, **fields))
    tocsin.advance("33d")
    tocsin.job("p/extract")
    assert undone(client, "p") == {"p/extract": 1, "p/load": 3}
    assert re.search(r"SUCCEEDED +3 undone", tocsin("job list").stdout)
    assert "2027-03-29 01:00:00Z: failed" in tocsin("job get p/load").stdout
    assert [job.name for job in client.list_jobs("p", filter="problem=undone")] == [
        "p/extract",
        "p/load",
    ]

    assert tocsin("job dismiss p/load --from 2027-03-30").exit_code == 0
    assert [row.nominal_time for row in client.list_undone("p/load")] == [day(29)]
    assert client.repair_undone("p/load", from_time=day(31), to_time=day(31)).run_count == 0
    tocsin.advance("1m")
    client.update_job("p/load", payload=Job.json(broken=[]))
    tocsin.advance("40d")
    assert undone(client, "p") == {"p/extract": 1, "p/load": 1}
    for group in client.list_problems("p"):
        tocsin(str(group.problem.advice).removeprefix("tocsin ") + " --yes")
    assert undone(client, "p") == {}


def test_a_backfill_is_unfinished_while_its_runs_are_even_without_its_record(tocsin, monkeypatch):
    monkeypatch.setattr("tocsin_node.core.rules.definitions.bulk.ENDED_MAX", 1)
    for name in "first", "second", "third":
        tocsin.job(name, queue="unserved")
        tocsin.client.backfill(name, day(1, 2), day(2, 2), again=True, request_id=name)
        tocsin.advance(5)
    assert "2 unfinished" in tocsin("job backfill first --status").stdout
    repeat = tocsin.client.backfill("first", day(1, 2), day(2, 2), again=True, request_id="first")
    assert (repeat.repeated, repeat.unfinished_count) == (True, 2)
