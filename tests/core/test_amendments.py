"""A repeated success can add details to its attempt, and changes nothing else."""

import pytest

from tests.support.machine import Machine
from tocsin_node.core import command as c
from tocsin_node.core import schemas
from tocsin_node.core.model import AttemptOutcome, Limits, RunState
from tocsin_node.core.result import Reason


def amendment(run, token, details=b"late"):
    return c.Complete(run, token, AttemptOutcome.SUCCEEDED, details=details, amends=True)


@pytest.fixture
def m():
    machine = Machine()
    machine.apply(c.BeginTerm(1, "n1", Limits(), "majority"), c.UseSchema(c.SCHEMA))
    machine.create(every_s=0)
    return machine


@pytest.fixture
def success(m):
    run = m.trigger().name
    token = m.grant(run)
    m.done(c.Complete(run, token, AttemptOutcome.SUCCEEDED, b"result", details=b"first"))
    return run, token


def test_details_are_added_once_and_counted(m, success):
    for _ in range(2):
        run = m.done(amendment(*success))
    assert (run.state, run.result) == (RunState.SUCCEEDED, b"result")
    assert [each.details for each in run.attempts] == [b"firstlate"]
    assert m.state.usage.output_bytes == len(b"resultfirstlate")


def test_details_are_bounded(m, success):
    assert m.done(amendment(*success, b"x" * 65_536)).attempts[0].details == b"first"


def test_an_earlier_schema_changes_nothing(m, success, monkeypatch):
    monkeypatch.setattr(schemas, "AMENDED_SUCCESSES", 99)
    assert m.done(amendment(*success)).attempts[0].details == b"first"


def test_an_output_that_eviction_has_reached_does_not_grow(m, success):
    m.state.usage.rank()
    assert m.state.usage.shelve_outputs(m.state.index + 1) == 1
    assert m.done(amendment(*success)).attempts[0].details == b"first"


def test_only_the_successful_attempt_can_be_amended(m):
    run = m.trigger().name
    token = m.grant(run)
    m.fail(run, token, retryable=False)
    assert m.refused(amendment(run, token)) is Reason.FENCED
    assert m.state.runs[run].attempts[0].details == b""
