"""The failed parts and failed times in a webhook's body and in a message."""

import json
from datetime import UTC, datetime
from types import SimpleNamespace

from tocsin.types import Event, EventKind
from tocsin.workers._messages import Style, message_of
from tocsin.workers.notify import body_of

TIME = datetime(2027, 3, 1, 14, tzinfo=UTC)


def event_of(kind, **fields):
    return Event(kind=kind, job="a/b", job_uid=1, run="a/b/c", log_index=2, time=TIME, **fields)


def body(event):
    return json.loads(body_of(SimpleNamespace(event=event, idempotency_key="k", job="a/ops")))


def test_a_dead_letter_lists_the_failed_hosts():
    sent = body(event_of(EventKind.DEAD_LETTER, failed_parts=("web2", "web4"), failed_part_count=2))
    assert (sent["failed_parts"], sent["failed_part_count"]) == (["web2", "web4"], 2)


def test_a_recovery_lists_the_open_times_and_the_jobs_that_they_block():
    event = event_of(
        EventKind.RECOVERED, failed_time=(TIME,), failed_time_count=12, needed_by=("a/daily",)
    )
    sent = body(event)
    assert list(map(datetime.fromisoformat, sent["failed_times"])) == [TIME]
    assert (sent["failed_time_count"], sent["needed_by"]) == (12, ["a/daily"])
    text = message_of(event, "", Style(2_000))[1]
    assert "Still failed: 2027-03-01 14:00:00 UTC and 11 earlier\nBlocks: a/daily" in text


def test_a_recovery_gives_the_count_of_undone_work_and_the_command_that_lists_it():
    event = event_of(EventKind.RECOVERED, undone_count=3)
    assert body(event)["undone_count"] == 3
    listing = f"tocsin job list {event.job.partition('/')[0]}/ --undone"
    assert f"Undone work: 3 ({listing})" in message_of(event, "", Style(2_000))[1]


def test_a_recovery_that_leaves_jobs_blocked_is_a_warning():
    fields = {"failed_time": (TIME,), "failed_time_count": 1}
    title, _, severity = message_of(event_of(EventKind.RECOVERED, **fields), "", Style(2_000))
    assert (title, severity) == ("Job a/b recovered", "success")
    event = event_of(EventKind.RECOVERED, needed_by=("a/daily",), **fields)
    title, _, severity = message_of(event, "", Style(2_000))
    assert (title, severity) == ("Job a/b recovered, but still blocks other jobs", "warning")
