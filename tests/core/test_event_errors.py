"""The error message that an event carries."""

from tests.support.subscriptions import JOB, SUB, subscribe
from tocsin_node.core import command as c
from tocsin_node.core.model import AttemptOutcome
from tocsin_node.core.rules.events.notifications import ERROR_CHARS_MAX


def test_an_event_keeps_the_first_line_and_the_end(m):
    m.done(c.UseSchema(6))
    m.create(JOB, every_s=0)
    subscribe(m)
    run = m.trigger(JOB).name
    rows = [f"copied table number {number} of 60 without trouble" for number in range(60)]
    message = "\n".join(["exit code 1", *rows, "FATAL: disk full"])
    failed = AttemptOutcome.FAILED
    m.done(c.Complete(run, m.grant(run), failed, error_message=message, retryable=False))
    kept = m.runs(SUB)[0].event.error_message
    assert len(kept) <= ERROR_CHARS_MAX
    assert kept.splitlines() == ["exit code 1", "[...]", *rows[-21:], "FATAL: disk full"]
