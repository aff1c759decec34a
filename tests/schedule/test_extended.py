"""LW, L-n and @every against a walk through the calendar."""

from datetime import UTC, datetime, timedelta

import pytest

from tocsin_node.schedule import next_fires, parse_cron
from tocsin_node.schedule.wall import days_in_month

DAYS = [datetime(2027, 1, 1, 9, tzinfo=UTC) + timedelta(n) for n in range(1500)]


def rest_of_month(day):
    return [later for n in range(31) if (later := day + timedelta(n)).month == day.month]


@pytest.mark.parametrize(
    ("expr", "matches"),
    [
        ("0 9 LW * *", lambda day: [d for d in rest_of_month(day) if d.weekday() < 5] == [day]),
        ("0 9 L-3 * *", lambda day: len(rest_of_month(day)) == 4),
        ("0 9 L-28 * MON", lambda day: len(rest_of_month(day)) == 29 or day.weekday() == 0),
        ("@every 3d from 2027-02-10T09:00", lambda day: day in DAYS[40::3]),
        ("@every 60w from 2026-12-31T09:00", lambda day: day in DAYS[419::420]),
    ],
)
def test_matching_days(expr, matches):
    expected, cron = list(filter(matches, DAYS)), parse_cron(expr)
    assert next_fires(expr, "UTC", DAYS[0].replace(hour=0), len(expected)) == expected
    assert [d for d in DAYS if days_in_month(cron, d.year, d.month) >> d.day & 1] == expected
