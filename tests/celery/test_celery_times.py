"""Imported entries fire when Celery's own schedule classes say that they are due."""

import os
import random
from collections import Counter
from datetime import timedelta

from celery.schedules import crontab

from celery import Celery
from tests.support.imports import NOW, ZONES, base_time, packaged_zone, times_of
from tocsin._imports.celery import import_schedule

SEED = int(os.environ.get("SEED", "1"))
SCHEDULES = 1_000
TIMES = 20


def field(rng, low, high, stars):
    if rng.random() < stars:
        return "*"
    items = []
    for _ in range(rng.choice((1, 1, 1, 2, 3))):
        first = rng.randint(low, rng.choice((min(low + 3, high), high)))
        last, step = rng.randint(low, high), rng.randint(1, high)
        forms = (f"{first}", f"{first}", f"{first}-{last}", f"*/{step}", f"{first}-{last}/{step}")
        items.append(rng.choice(forms))
    return ",".join(items)


def random_crontab(rng, app):
    day = rng.choice(("*",) * 6 + ("1-7", "8-14,29-31", field(rng, 1, 28, 0), field(rng, 1, 31, 0)))
    return crontab(
        minute=field(rng, 0, 59, 0.05),
        hour=field(rng, 0, 23, 0.25),
        day_of_week=field(rng, 0, 6, 0.7),
        day_of_month=day,
        month_of_year=field(rng, 1, 12, 0.8) if day[0] in "*1" else "*",
        app=app,
    )


def beat_times(schedule, base):
    """Each send is at the time that was due, and is the last run for the next one."""
    times, now = [], base
    schedule.nowfun = lambda: now.astimezone(schedule.tz)
    for _ in range(TIMES):
        now += schedule.remaining_estimate(schedule.now())
        times.append(now)
    return times


def test_random_crontabs_fire_as_in_celery_or_are_reported():
    print("SEED", SEED)
    rng = random.Random(SEED)
    apps = {zone: Celery(set_as_current=False, fixups=[]) for zone in ZONES}
    counts, wrong = Counter(), []
    for _ in range(SCHEDULES):
        zone = rng.choice(ZONES)
        app, base = apps[zone], base_time(rng, zone)
        schedule = random_crontab(rng, app)
        app.conf.update(
            timezone=packaged_zone(zone), beat_schedule={"a": {"task": "t", "schedule": schedule}}
        )
        imported = import_schedule(app, "app", now=NOW)[0]
        counts[imported.verdict] += 1
        if imported.verdict == "refused":
            continue
        actual, expected = times_of(imported, base, TIMES), beat_times(schedule, base)
        if imported.verdict == "different":
            counts["different, and seen to differ"] += actual != expected
        elif actual != expected:
            first = min({*actual} ^ {*expected}, default=None)
            wrong.append((repr(schedule), zone, str(base), str(first), first in actual))
            print(wrong[-1])
    print(dict(counts))
    assert not wrong
    assert counts["same"] > SCHEDULES * 0.7
    assert counts["different, and seen to differ"] > 0


def test_an_interval_keeps_its_length():
    app = Celery(set_as_current=False, fixups=[])
    app.conf.beat_schedule = {"a": {"task": "t", "schedule": timedelta(minutes=90)}}
    imported = import_schedule(app, "app", now=NOW)[0]
    first, second = times_of(imported, None, 2)
    assert (second - first, imported.verdict) == (timedelta(minutes=90), "different")
