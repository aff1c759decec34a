"""What a subscription has been told about blocked jobs is part of the replicated state."""

import pytest

from tests.support import transfers
from tests.support.machine import NAME, T0
from tocsin_node.core import command as c
from tocsin_node.core.incidents import IncidentStep
from tocsin_node.core.model import EventKind, Incident, Notify, Overlap
from tocsin_node.core.rules.events import notifications
from tocsin_node.core.snapshot import restore, snapshot

SUB = "default/ops"
BEGIN, END = IncidentStep.BEGIN, IncidentStep.END
BOTH = [EventKind.BLOCKED, EventKind.UNBLOCKED]


@pytest.fixture(autouse=True)
def _jobs(m):
    m.done(c.UseSchema(7))
    m.create(every_s=0)
    m.create(SUB, every_s=0, overlap=Overlap.ALLOW, notify=Notify(tuple(BOTH)))


def report(m, step, id_="1", key="queue default"):
    incident = Incident(id_, "no_worker", "default", "cause", "fix", (NAME,), 1, 0, T0)
    m.done(c.ReportIncident(step, SUB, m.state.jobs[SUB].uid, incident, (("default", (key,)),)))


def sent(m):
    return [run.event.kind for run in m.runs(SUB)]


@pytest.mark.parametrize("carry", [lambda state: restore(snapshot(state)), transfers.move])
def test_a_repeated_report_sends_nothing_after_a_snapshot_or_a_move(m, carry):
    report(m, BEGIN)
    m.state = carry(m.state)
    report(m, BEGIN)
    report(m, BEGIN, "2")
    report(m, END)
    report(m, END)
    assert sent(m) == BOTH
    assert not m.state.incidents.by_namespace


def test_a_move_leaves_no_incident_behind(m):
    report(m, BEGIN)
    source = m.state
    assert len(transfers.move(source).incidents.rows()) == 1
    assert not source.incidents.rows()


def test_a_full_subscription_is_told_later_and_drops_nothing(m, monkeypatch):
    report(m, BEGIN)
    with monkeypatch.context() as patch:
        patch.setattr(notifications, "WAITING_MAX", 1)
        report(m, END)
        report(m, BEGIN, "2", "queue other")
    assert [part.incident.id for part in m.state.incidents.rows()] == ["1"]
    report(m, END)
    assert sent(m) == BOTH
    assert not m.state.dropped_events
