"""Parsers return a result or raise their own error, whatever the input."""

import json
import os
import random
from contextlib import suppress
from datetime import date

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from tocsin._specs.access_file import read_access
from tocsin._specs.calendar_file import read_calendars
from tocsin._specs.errors import SpecError
from tocsin._specs.ics_file import read_ics
from tocsin._specs.job_documents import BadDocuments, read_documents
from tocsin._specs.relative_times import parse_time, resolve_time
from tocsin._specs.times import parse_duration
from tocsin.crontab import CrontabError, parse_crontab
from tocsin.errors import ConfigError

SEED = int(os.environ.get("SEED") or 1)
PIECES = [
    *"\n\r\t\0 \"'\\%#*&!|>-+:,./=[]{}019é²\udce4\u2028",
    "",
    "---\n",
    "<<: ",
    "9" * 30,
    "\\ud800",
]


def crontab(text):
    plan = parse_crontab(
        text, system=True, all_users=True, default_zone="UTC", worker_user="a", source_name="f"
    )
    return [entry.payload().to_json_bytes() for entry in plan.entries]


def time(text):
    return resolve_time(parse_time(text), "Asia/Tokyo", option="--at")


def job(text):
    return read_documents({"f": text})


@pytest.mark.parametrize(
    ("parse", "error", "sample"),
    [
        (parse_duration, SpecError, "1.5h 30 min"),
        (parse_duration, SpecError, "P1DT5M"),
        (time, SpecError, "9999-12-31 9:00 Europe/Rome"),
        (time, SpecError, "tomorrow 09:00"),
        (time, SpecError, "+99999w"),
        (crontab, CrontabError, "HOME='/a'\n*/5 1-3 * jan mon root -n a \\% b%c\n@daily b c\n"),
        (job, BadDocuments, '- job: &a a\n  handler: *a\n  args: {a: [1, "b"]}\n  every: 5m\n'),
        (job, BadDocuments, '[{"job": "a", "command": "b", "schedules": [{"every": "5m"}]}]'),
        (read_calendars, ConfigError, "name: a\ndates: [2040-1-1]\nweekly: [{days: MON, to: 9am}]"),
        (lambda text: read_access(text, "f"), SpecError, "namespaces: {a: {max_jobs: 5}}"),
        (
            lambda text: read_ics(text, "f", name="a", zone="", today=date(2040, 1, 1)),
            ConfigError,
            "BEGIN:VCALENDAR\nBEGIN:VEVENT\nDTSTART;VALUE=DATE:20400101\nDURATION:P1D\n"
            "RRULE:FREQ=YEARLY;BYDAY=1MO;COUNT=3\nEND:VEVENT\nEND:VCALENDAR\n",
        ),
    ],
)
def test_damaged_input_raises_only_the_expected_error(parse, error, sample):
    assert parse(sample)
    rng = random.Random(SEED)
    for _ in range(1_000):
        text = sample
        for _ in range(rng.randint(1, 3)):
            at = rng.randint(0, len(text))
            text = text[:at] + rng.choice(PIECES) + text[at + rng.randint(0, 3) :]
        try:
            with suppress(error):
                parse(text)
        except Exception as unexpected:
            pytest.fail(f"SEED={SEED}: {text!r} raised {unexpected!r}")


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(-1e300, 1e300) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)


@pytest.mark.slow
@seed(SEED)
@settings(deadline=None, database=None, suppress_health_check=["too_slow"])
@given(JSON, st.booleans(), st.sampled_from([None, "\t"]))
def test_any_json_value_reaches_the_payload(value, escaped, indent):
    document = {"job": "a", "handler": "h", "args": {"value": value}}
    (found,) = job(json.dumps(document, ensure_ascii=escaped, indent=indent))
    assert json.loads(found.job.payload) == {"value": value}
