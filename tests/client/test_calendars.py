"""Calendars as values."""

from datetime import date

import pytest

from tocsin import CalendarDates, CalendarWindow, Job, OnExcluded, Weekday


def test_dates_may_be_dates_and_one_day_needs_no_last() -> None:
    assert CalendarDates(date(2026, 12, 25)) == CalendarDates("2026-12-25", "2026-12-25")
    assert CalendarDates("2026-12-24", date(2026, 12, 26)).last == "2026-12-26"


def test_weekdays_are_known_by_name() -> None:
    assert CalendarWindow(["SATURDAY"]).weekdays == (Weekday.SATURDAY,)
    with pytest.raises(ValueError, match="FUNDAY"):
        CalendarWindow(["FUNDAY"])


def test_what_a_job_does_with_excluded_times_is_known_by_name() -> None:
    job = Job(name="a", handler="h", exclusions=["days"], on_excluded="NEXT")  # type: ignore[arg-type]
    assert job.on_excluded is OnExcluded.NEXT
    with pytest.raises(ValueError, match="LATER"):
        Job(name="a", handler="h", on_excluded="LATER")  # type: ignore[arg-type]
