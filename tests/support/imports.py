"""Helpers for the tests of `tocsin import`."""

import bisect
from datetime import UTC, datetime, timedelta
from functools import cache
from importlib import resources
from zoneinfo import ZoneInfo

from tocsin._imports.job_files import job_file
from tocsin._specs.job_documents import read_documents
from tocsin.cli import _bridge

NOW = datetime(2027, 1, 1, tzinfo=UTC)
# Changes at 01:00, 02:00 and midnight, by half an hour, in both hemispheres, and none.
ZONES = (
    "Europe/Berlin",
    "Europe/London",
    "America/New_York",
    "America/Santiago",
    "Asia/Beirut",
    "America/Nuuk",
    "Australia/Lord_Howe",
    "Asia/Kolkata",
    "UTC",
)


# The nodes' rules. The system's may be of another release.
ZONE_FOLDER = resources.files("tzdata") / "zoneinfo"


@cache
def packaged_zone(name):
    with (ZONE_FOLDER / name).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)


def job_of(imported):
    """The job that `apply` reads from the imported file."""
    text = job_file(imported, "default/a", source="test", queue="", start=None)
    (document,) = read_documents({"a.yaml": text})
    _bridge.validate_job(document.job, None)
    return document.job


def times_of(imported, after, count):
    preview = _bridge.preview_offline(job_of(imported).schedules, after, count)
    return [fire.time for fire in preview.fires]


@cache
def clock_changes(zone):
    """The instants in 2027 at which a zone's offset changes."""

    def offset(step):
        return (NOW + timedelta(minutes=30 * step)).astimezone(packaged_zone(zone)).utcoffset()

    return [
        NOW + timedelta(minutes=30 * (day + bisect.bisect(range(49), False, key=changed)))
        for day in range(0, 48 * 365, 48)
        if (changed := lambda step, day=day: offset(day + step) != offset(day))(48)
    ]


def base_time(rng, zone):
    """Usually a time shortly before a clock change, and outside the hour that it repeats."""
    if clock_changes(zone) and rng.random() < 0.8:
        return rng.choice(clock_changes(zone)) - timedelta(minutes=rng.choice((61, 95, 200, 1500)))
    return NOW + timedelta(days=rng.randrange(1, 50), seconds=rng.randrange(86_400))


def findings(imported, verdict):
    return {each.setting: each.detail for each in imported.findings if each.verdict == verdict}
