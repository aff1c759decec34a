"""`job trigger --at` and `--delay`, and the warnings of `worker drain --deadline`."""

from dataclasses import replace
from datetime import timedelta

import pytest

from tests.support.cli import NOON, make_run, make_worker


@pytest.mark.parametrize(
    ("option", "value", "when"),
    [
        ("--delay", "2h", {"delay": timedelta(hours=2)}),
        ("--at", "2026-11-29 13:00 Europe/Berlin", {"at": NOON}),
    ],
)
def test_trigger_passes_the_time_and_prints_it(tocsin, client, option, value, when):
    calls = []

    def trigger(name, **options):
        calls.append(
            {key: value for key, value in options.items() if value not in (None, {}, False)}
        )
        return make_run()

    client.trigger = trigger
    result = tocsin("job", "trigger", "hello", option, value)
    assert (result.exit_code, calls) == (0, [when])
    assert "due at 2026-11-29" in result.stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--at", "2026-11-29T13:00"], "needs a time zone"),
        (["--at", "2026-11-29T13:00Z", "--delay", "1s"], "not both"),
        (["--at", "0001-01-01T00:00+05:00"], "out of range"),
    ],
)
def test_trigger_rejects_an_unclear_time(tocsin, client, options, message):
    result = tocsin("job", "trigger", "hello", *options)
    assert result.exit_code == 2
    assert message in result.stderr


def test_a_drain_deadline_names_the_runs_on_their_last_attempt(tocsin, client):
    last = make_run("default/a/last", attempt_count=1, max_attempts=1)
    client.runs = [
        last,
        replace(last, name="default/a/spare", max_attempts=2),
        replace(last, name="default/a/uncounted", uncounted_drains_left=1),
        replace(last, name="default/a/other", attempts=(replace(last.attempts[0], worker_id="x"),)),
    ]
    client.drain_worker = lambda name, **_: [make_worker()]
    result = tocsin("worker", "drain", "w1", "--deadline", "1s")
    assert result.exit_code == 0
    (line,) = result.stderr.splitlines()
    assert "default/a/last is on its last attempt (1 of 1) on w1" in line
    assert tocsin("worker", "drain", "w1").stderr == ""
