"""Spellings of durations and times."""

from datetime import UTC, datetime

import pytest

from tocsin._specs.errors import SpecError
from tocsin._specs.relative_times import parse_time
from tocsin._specs.times import parse_duration, shown_duration


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("90 s", "1m30s"),
        ("1h 30m", "1h30m"),
        ("5min", "5m"),
        ("PT5M", "5m"),
        ("1w", "7d"),
        ("P1DT2H", "1d2h"),
        ("1.5 Hours", "1h30m"),
    ],
)
def test_durations(text, expected):
    assert shown_duration(parse_duration(text)) == expected


@pytest.mark.parametrize("text", ["90", "5M", "P1M", "PT", "1 month", "1,5h", "1h30", "-1s"])
def test_ambiguous_durations_list_the_units(text):
    with pytest.raises(SpecError, match="ms, s, m, h, d or w"):
        parse_duration(text)


@pytest.mark.parametrize(
    "text",
    [
        "2040-01-02 09:00:00 UTC",
        "2040-01-02t9:00z",
        "2040/1/2 10am europe/berlin",
        "2040-01-02 12:00 PM +0300",
    ],
)
def test_instants(text):
    assert parse_time(text) == datetime(2040, 1, 2, 9, tzinfo=UTC)


@pytest.mark.parametrize("text", ["01/02/2040", "2040-01-02 09:00 CST", "25:00", "tomorrow"])
def test_ambiguous_times_are_refused(text):
    with pytest.raises(SpecError, match="is not a time"):
        parse_time(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("now", "27 12:00"),
        ("+2h", "27 14:00"),
        ("14:00", "27 13:00"),
        ("9:00", "28 07:00"),
        ("today 9am", "27 08:00"),
        ("tomorrow 14:00", "28 12:00"),
        ("09:00 UTC", "28 09:00"),
    ],
)
def test_relative_times_on_the_day_before_dst(text, expected):
    now = datetime(2027, 3, 27, 12, tzinfo=UTC)
    assert f"{parse_time(text).resolve('Europe/Berlin', now):%d %H:%M}" == expected
