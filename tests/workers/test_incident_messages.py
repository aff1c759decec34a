"""How a sender presents `blocked` and `unblocked`."""

import json
from dataclasses import replace
from datetime import UTC, datetime

from tests.workers.test_notify import EVENT
from tocsin import EventKind, Incident
from tocsin.testing import run_handler
from tocsin.workers import notify
from tocsin.workers._messages import Style, link_of, message_of

INCIDENT = Incident(
    id="0-7-1",
    kind="needs_unmet",
    subject="team/ingest",
    message="ingest failed",
    fix="repair it",
    jobs=("team/report",),
    job_count=1_200,
    run_count=3,
    since_time=datetime(2026, 12, 31, 23, 59, tzinfo=UTC),
    blocked_by="team/ingest/x",
)
BLOCKED = replace(
    EVENT,
    kind=EventKind.BLOCKED,
    run="",
    attempt=0,
    error_kind="blocked",
    error_message="Cause: ingest failed",
    incident=INCIDENT,
)


def test_a_message_counts_the_jobs_and_links_to_the_root_cause():
    title, text, severity = message_of(BLOCKED, "", Style(2_000))
    assert (title, severity) == ("1,200 jobs are blocked: ingest failed", "failure")
    assert "Blocked since: 2026-12-31 23:59:00 UTC" in text
    assert text.endswith("Cause: ingest failed")
    assert link_of(BLOCKED, "https://x") == "https://x/runs/team/ingest/x"
    assert "Details: tocsin run get team/ingest/x" in text


def test_the_title_of_an_ended_incident_has_its_cause_as_inert_text():
    incident = replace(INCIDENT, message="paused (@everyone)")
    ended = replace(BLOCKED, kind=EventKind.UNBLOCKED, incident=incident)
    title = message_of(ended, "", Style(2_000))[0]
    assert title == "1,200 jobs are no longer blocked (was: paused (@\u200beveryone))"


def test_a_summary_has_one_line_for_each_incident():
    other = replace(BLOCKED, incident=replace(INCIDENT, id="2", job_count=1, message="paused"))
    events = BLOCKED, other, replace(BLOCKED, kind=EventKind.UNBLOCKED)
    summary = replace(EVENT, kind=EventKind.SUMMARY, events=events)
    assert message_of(summary, "", Style(2_000))[1].splitlines()[-2:] == [
        "Job team/report is blocked: paused",
        "1,200 jobs are no longer blocked [2 events] (was: ingest failed)",
    ]


def test_a_webhook_body_has_the_incident():
    body = json.loads(run_handler(lambda ctx: notify.body_of(ctx).decode(), event=BLOCKED).result)
    assert body["event"] == "blocked"
    assert body["incident"] == {
        "id": "0-7-1",
        "kind": "needs_unmet",
        "subject": "team/ingest",
        "message": "ingest failed",
        "fix": "repair it",
        "jobs": ["team/report"],
        "job_count": 1_200,
        "run_count": 3,
        "since": "2026-12-31T23:59:00Z",
        "blocked_by": "team/ingest/x",
    }
