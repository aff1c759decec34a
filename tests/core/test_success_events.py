"""The event `succeeded`: its output, and how it stays out of the way of other events."""

import pytest
from msgspec.structs import replace

from tests.core.test_dependant_names import edit
from tests.support.bounds import lowered
from tests.support.machine import Machine
from tests.support.subscriptions import JOB, SUB, end, told
from tests.support.successes import result_of
from tocsin_node.core import command as c
from tocsin_node.core.model import (
    DEFAULT_EVENTS,
    AttemptOutcome,
    EventKind,
    FanOut,
    Notify,
    Overlap,
)
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.jobs import put_copy

BAD, GOOD = BOTH = EventKind.DEAD_LETTER, EventKind.SUCCEEDED
LOW = {"SUCCESSES_MAX": 3, "WAITING_MAX": 2, "OUTBOX_MAX": 2, "RESERVED": 0}


def subscribed(events=BOTH, **options):
    m = Machine()
    m.done(c.UseSchema(c.SCHEMA))
    m.create(JOB, every_s=0, overlap=Overlap.ALLOW)
    m.create(SUB, every_s=0, overlap=Overlap.ALLOW, notify=Notify(events, **options))
    return m


@pytest.fixture
def low():
    with lowered({f"rules.events.notifications.{name}": value for name, value in LOW.items()}):
        yield


def test_a_delivery_that_gains_parts_counts_once_also_after_a_snapshot():
    m = subscribed()
    end(m, well=True)
    (run,) = m.runs(SUB)
    m.done(c.SweepRuns(m.request(), False, (run.name,), "", True))
    edit(m, SUB, notify=None, fan_out=FanOut(count=2))
    m.done(c.SweepRuns(m.request(), True, (run.name,), "", True, current_definition=True))
    m.done(c.AdvanceParent(run.name))

    assert len(m.state.families.children[run.name]) == 2
    assert m.state.successes.unsent == restore(snapshot(m.state)).successes.unsent == {run.name}


def test_the_default_events_leave_it_out():
    m = subscribed(DEFAULT_EVENTS)
    end(m, well=True)
    assert told(m) == []


@pytest.mark.parametrize(
    ("result", "outputs"),
    [
        (result_of('"é"\n'), ['"é"\n']),
        (result_of("https://h/" + "k" * 5_000 + " end"), ["[...]\nend"]),
        (result_of(""), []),
        (result_of("\ud800"), []),
        (b'{"exit_code":0,"output":"\xff"}', []),
        (b'{"output": "not masked"}', []),
        (b"[" * 10_000, []),
    ],
    ids=range(7),
)
def test_only_a_commands_result_has_output(result, outputs):
    m = subscribed(jobs=(JOB,), only_with_output=True, include_output=True)
    run = m.trigger(JOB).name
    m.done(c.Complete(run, m.grant(run), AttemptOutcome.SUCCEEDED, result))
    assert [each.event.output for each in m.runs(SUB)] == outputs


@pytest.mark.parametrize("pending_runs", [3, 1_000])
def test_a_full_backlog_of_successes_displaces_nothing(low, pending_runs):
    m = subscribed()
    held = [(run, m.grant(run)) for run in (m.trigger(JOB).name for _ in range(8))]
    m.limits(pending_runs=pending_runs)
    for each in held[:5]:
        m.succeed(*each)
    m.state = restore(snapshot(m.state))
    for each in held[5:]:
        m.fail(*each, retryable=False)
    assert told(m) == [GOOD] * 3 + [BAD] * 2
    assert m.state.dropped_events[SUB].count == 3


def test_successes_take_no_room_in_a_shards_outbox_or_its_batches(low):
    m = subscribed()
    put_copy(m.state, replace(m.state.jobs[SUB], name="admin/all"))
    for well in [True] * 5 + [False] * 3:
        end(m, well=well)
    relay = restore(snapshot(m.state)).relay
    assert [each.event.kind for each in relay.batch(1)] == [GOOD] * 3 + [BAD]
    assert (len(relay.outbox), relay.success_count) == (5, 3)
    m.done(c.ConfirmRelayed(relay.outbox[-1].position))
    assert m.state.relay.success_count == 0


def test_a_summary_of_successes_does_not_postpone_a_failure():
    m = subscribed(summary_ms=60_000)
    end(m, well=True)
    m.grant(m.runs(SUB)[0].name)
    for well in True, False, True, False:
        end(m, well=well)
    found = [([e.kind for e in r.event.events], r.due_time_ms - m.now_ms) for r in m.runs(SUB)[1:]]
    assert found == [([GOOD, GOOD], 60_000), ([BAD, BAD], 0)]
