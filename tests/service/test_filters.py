"""What lists can be asked for, and what is refused."""

import pytest
from msgspec.structs import replace

from tocsin_node.admission import FILTER_CHARS_MAX, Violations
from tocsin_node.core.model import (
    AlertState,
    Cause,
    Job,
    JobSpec,
    Origin,
    Run,
    RunProgress,
    RunState,
    changed,
)
from tocsin_node.core.store.jobs import put_job
from tocsin_node.core.store.runs import drop_run, put_run
from tocsin_node.core.store.state import State
from tocsin_node.service._filters import job_filter, run_filter

NOON_MS = 1_795_953_600_000  # 2026-11-29T12:00:00Z
SPEC = JobSpec(
    "report",
    queue="slow",
    labels=(("a<b", "x"), ("note", "two words"), ("team", "pay")),
    concurrency_key="db",
)
RUN = Run(
    name="prod/ny/20261129T120000Z",
    job="prod/ny",
    uid=7,
    version=7,
    origin=Origin(
        Cause.SCHEDULE,
        nominal_time_ms=NOON_MS,
        due_time_ms=NOON_MS + 500,
        create_time_ms=NOON_MS + 600,
        create_index=9,
    ),
    template=SPEC,
    stage=RunProgress(revision=9, state=RunState.FAILED, end_time_ms=NOON_MS + 60_000),
)
JOB = Job("prod/ny", SPEC, 7, 7, 0, 0, 0, 0, 0)


@pytest.mark.parametrize(
    ("text", "holds"),
    [
        ("", True),
        ("*", True),
        ("state=FAILED", True),
        ("state=FAILED cause=SCHEDULE", True),
        ("state=FAILED AND cause=SCHEDULE", True),
        ("state=FAILED cause=TRIGGER", False),
        ("state=PENDING", False),
        ("job=prod/ny", True),
        ("job=ny", False),  # that is default/ny
        ("namespace=prod", True),
        ("namespace=pro", False),
        ("queue=slow handler=report", True),
        ("queue=default", False),
        ("handler=shell", False),
        ("label.team=pay", True),
        ("label.team=", False),
        ('label.note="two words"', True),
        ("label.note=two", False),
        ("label.a<b=x", True),
        ("created>=2026-11-29T12:00:00.600Z", True),
        ("created>2026-11-29T12:00:00.600Z", False),
        ("created>2026-11-29T13:00:00+02:00 created<2026-11-30", True),
        ("due<=2026-11-29T12:00Z", False),
        ("nominal<=2026-11-29T12:00Z", True),
        ("ended<2026-11-29T12:01:00Z", False),
        ("ended<=2026-11-29T12:01:00Z", True),
    ],
)
def test_runs_are_found_by_their_terms(text: str, holds: bool) -> None:
    faults = Violations()
    assert run_filter(text, faults).matches(RUN, SPEC) is holds
    assert faults.found == []


def test_what_did_not_happen_to_a_run_is_neither_before_nor_after() -> None:
    origin = replace(RUN.origin, nominal_time_ms=None)
    unfinished = changed(replace(RUN, origin=origin), state=RunState.LEASED, end_time_ms=None)
    for text in ("ended<2030-01-01", "ended>2000-01-01", "nominal<2030-01-01"):
        assert not run_filter(text, Violations()).matches(unfinished, SPEC)


@pytest.mark.parametrize(
    "text",
    [
        "state",
        "state<FAILED",
        "state=failed",
        "created=2026-11-29",
        "created>yesterday",
        "created>2026-11-29T07:00:00",  # which zone?
        "created>2026-13-01",
        "created>99999-01-01",
        "job=a/b/c",
        "queue=Q",
        "handler=a\x00b",
        "label.=x",
        "label.x",
        "paused=true",
        'label.x="a',
        "* state=FAILED",
        "OR",
        "x" * (FILTER_CHARS_MAX + 1),
    ],
)
def test_what_runs_cannot_be_asked_for_is_refused(text: str) -> None:
    faults = Violations()
    run_filter(text, faults)
    assert {fault.field for fault in faults.found} == {"filter"}


@pytest.mark.parametrize(
    ("text", "holds"),
    [
        ("job=prod/ny namespace=prod queue=slow handler=report key=db label.team=pay", True),
        ("key=other", False),
        ("paused=false finished=false dead_letters=false", True),
        ("paused=true", False),
        ("finished=true", False),
        ("dead_letters=true", False),
    ],
)
def test_jobs_are_found_by_their_terms(text: str, holds: bool) -> None:
    faults = Violations()
    assert job_filter(text, faults).matches(JOB, State()) is holds
    assert faults.found == []


def test_jobs_are_found_by_where_they_stand() -> None:
    state = State()
    spec = replace(SPEC, must_succeed_within_ms=1_000)
    watch = AlertState(0, alert_time_ms=5, alert_index=9)
    job = replace(replace(JOB, template=spec, watch=watch), paused=True)
    put_job(state, job)
    put_run(state, RUN)
    wanted = job_filter("paused=true problem=overdue dead_letters=true", Violations())
    assert wanted.matches(job, state)
    assert wanted.problems == ("overdue",)
    put_job(state, replace(job, watch=AlertState(0, last_success_ms=9)))
    drop_run(state, RUN.name)
    assert not job_filter("dead_letters=true", Violations()).matches(job, state)
    assert (len(state.alerts.raised), state.failed_count) == (0, 0)


@pytest.mark.parametrize("text", ["state=FAILED", "paused=yes", "created>2026-01-01", "label.x"])
def test_what_jobs_cannot_be_asked_for_is_refused(text: str) -> None:
    faults = Violations()
    job_filter(text, faults)
    assert {fault.field for fault in faults.found} == {"filter"}
