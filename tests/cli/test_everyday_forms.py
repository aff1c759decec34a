"""Namespaces in place of jobs, days as words, and a mistyped queue."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from tests.support.recovery_site import at, running
from tocsin._specs.times import parse_end_of_day
from tocsin.cli._values import BOUND, Parsed


@pytest.fixture
def site():
    with running() as found:
        yield found


def test_a_namespace_is_repaired(site):
    names = ["data/a", "data/b", "other/c"]
    for name in names:
        site.job(name, "0 * * * *")
    site.job("idle/on-demand")
    site(f"job pause --schedule-only {' '.join(names)}")
    site.advance(at(1, 30))
    site(f"job resume --skip {' '.join(names)}")
    site.serve()
    site("job repair data/ --from 2027-03-01 --yes --no-wait")
    site.advance(60)
    assert [len(site.ran(name)) for name in names] == [1, 1, 0]
    assert site("job repair data/ --from 2027-03-01").stdout == "data/: nothing to repair\n"
    assert "no job in namespace dta" in site("job repair dta/ --from 2027-03-01", 3).output
    assert "no scheduled times" in site("job repair idle/on-demand --from 2027-03-01", 2).output


@pytest.mark.parametrize("verb", ["pause", "resume"])
def test_pausing_a_namespace_names_the_command(site, verb):
    assert f"tocsin namespace {verb} q" in site(f"job {verb} q/", 2).output


@pytest.mark.parametrize(
    ("kind", "text", "zone", "days", "hour"),
    [
        (BOUND, "yesterday", UTC, 1, 0),
        (BOUND, "Today 09:00", UTC, 0, 9),
        (BOUND, "yesterday Pacific/Kiritimati", ZoneInfo("Pacific/Kiritimati"), 1, 0),
        (Parsed("date", parse_end_of_day), "yesterday", UTC, 1, 23),
    ],
)
def test_a_range_takes_days_as_words(kind, text, zone, days, hour):
    before = datetime.now(zone).date()
    found = kind.convert(text, None, None).astimezone(zone)
    assert before <= found.date() + timedelta(days) <= datetime.now(zone).date()
    assert found.hour == hour


def test_apply_names_a_queue_without_a_worker_once(site):
    site.serve()
    jobs = "- {job: a, handler: work}\n"
    jobs += "".join(f"- {{job: {name}, handler: work, queue: dta}}\n" for name in "bc")
    notes = site("job apply -f -", stdin=jobs).stderr
    assert notes == "note: no worker offers handler work on queue dta yet\n"
    assert not site("job apply -f -", stdin=jobs).stderr
