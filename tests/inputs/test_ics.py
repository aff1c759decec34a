"""Calendars from iCalendar files."""

from datetime import date

import pytest

from tocsin._specs.ics_file import read_ics
from tocsin.calendar import CalendarDates
from tocsin.errors import ConfigError

START = "DTSTART;VALUE=DATE:20400101"


def ics(*events):
    body = " ".join(f"BEGIN:VEVENT UID:u SUMMARY:Feast {event} END:VEVENT" for event in events)
    return f"BEGIN:VCALENDAR X-WR-TIMEZONE:Asia/Tokyo {body} END:VCALENDAR ".replace(" ", "\r\n")


def read(*events):
    return read_ics(ics(*events), "f", name="a", zone="", today=date(2040, 1, 1))


@pytest.mark.parametrize(
    ("events", "days"),
    [
        ([START], [(1, 1)]),
        ([f"{START} DTEND;VALUE=DATE:20400104"], [(1, 3)]),
        ([f"{START} DURATION:P2D"], [(1, 2)]),
        (["DTSTART:20400101T000000 DTEND:20400101T235900"], [(1, 1)]),
        ([f"{START} RRULE:FREQ=WEEKLY;UNTIL=20400115T000000Z EXDATE:20400108"], [(1, 1), (15, 15)]),
        ([f"{START} RDATE;VALUE=DATE:20400102,20400105"], [(1, 2), (5, 5)]),
        (
            [f"{START} RRULE:FREQ=WEEKLY;COUNT=2", "RECURRENCE-ID:20400108 DTSTART:20400109"],
            [(1, 1), (9, 9)],
        ),
    ],
)
def test_events_become_dates(events, days):
    found = read(*events)
    assert list(found.calendar.dates) == [
        CalendarDates(date(2040, 1, first), date(2040, 1, last)) for first, last in days
    ]
    assert found.warnings == []


def test_everything_left_out_is_reported():
    found = read(
        f"{START} RRULE:FREQ=YEARLY", "DTSTART:20400301 STATUS:CANCELLED", "DTSTART:20400401T090000"
    )
    assert [one.first for one in found.calendar.dates] == [f"{n}-01-01" for n in range(2040, 2051)]
    for warning, word in zip(found.warnings, ("cancelled", "all-day", "2050-12-31"), strict=True):
        assert word in warning.message


@pytest.mark.parametrize(
    "event",
    ["X:y", "DTSTART:soon", f"{START} RRULE:FREQ=SECONDLY", f"{START} RRULE:FREQ=DAILY;INTERVAL=0"],
)
def test_a_bad_event_is_named(event):
    with pytest.raises(ConfigError, match="Feast"):
        read(event)


def test_apply_takes_the_name_and_zone_from_the_file_or_options(run, client):
    run("calendar apply -f Days.ics", {"Days.ics": ics(START)})
    run("calendar apply -f Days.ics --name a/b --tz europe/rome")
    assert {one.name: one.time_zone for one in client.list_calendars()} == {
        "default/days": "Asia/Tokyo",
        "a/b": "Europe/Rome",
    }
    assert "2039-12-31 15:00" in run("calendar preview -f Days.ics --after 2039-12-01").stdout


@pytest.mark.parametrize("named", ["UTC", "Etc/UTC", "GMT"])
def test_a_file_that_names_utc_needs_a_zone_too(named):
    text = ics(START).replace("Asia/Tokyo", named)
    (warning,) = read_ics(text, "f", name="a", zone="", today=date(2040, 1, 1)).warnings
    assert "--tz" in warning.message
    assert read_ics(text, "f", name="a", zone="UTC", today=date(2040, 1, 1)).warnings == []


DAILY = f"{START} RRULE:FREQ=DAILY;UNTIL=20400104T150000Z"  # midnight of the 5th in Tokyo


@pytest.mark.parametrize(
    ("events", "days"),
    [
        ([DAILY], [(1, 5)]),
        ([f"{DAILY} EXDATE:20400102T150000Z"], [(1, 2), (4, 5)]),
        ([f"{DAILY} RDATE:20400107T150000Z"], [(1, 5), (8, 8)]),
        ([DAILY, "RECURRENCE-ID:20400102T150000Z DTSTART:20400109"], [(1, 2), (4, 5), (9, 9)]),
        ([f"{START} RRULE:FREQ=DAILY;UNTIL=20400104T235959Z"], [(1, 4)]),
        (
            [
                "DTSTART;TZID=Europe/Berlin:20400101T000000 DURATION:P1D "
                "RRULE:FREQ=DAILY;COUNT=3 EXDATE:20400101T230000Z"
            ],
            [(1, 1), (3, 3)],
        ),
    ],
)
def test_utc_times_mean_their_local_day(events, days):
    test_events_become_dates(events, days)


def test_a_utc_midnight_is_a_date_west_of_utc():
    text = ics(f"{START} RRULE:FREQ=DAILY;UNTIL=20400104T000000Z EXDATE:20400102T000000Z")
    found = read_ics(text, "f", name="a", zone="America/New_York", today=date(2040, 1, 1))
    days = [(each.first, each.last) for each in found.calendar.dates]
    assert days == [("2040-01-01", "2040-01-01"), ("2040-01-03", "2040-01-04")]


@pytest.mark.parametrize("fold", [b"\r\n ", b"\n\t"])
def test_a_line_can_be_folded_inside_a_character(run, fold):
    content = ics(START).replace("Feast", "Fête").encode().replace(b"\xc3", b"\xc3" + fold)
    assert "Fête" in run("calendar apply -f a.ics --dry-run", {"a.ics": content}).output


def test_a_file_that_is_not_utf_8_is_refused(run):
    content = ics(START).replace("Feast", "Fête").encode("latin-1")
    refused = run("calendar apply -f a.ics --dry-run", {"a.ics": content}, 2)
    assert "line 5 is not UTF-8" in refused.output
