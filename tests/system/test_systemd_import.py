"""Imported timers fire when `systemd-analyze calendar` says that they do."""

import os
import random
import re
import subprocess
from collections import Counter
from datetime import UTC, datetime

from tests.support.imports import NOW, ZONE_FOLDER, ZONES, base_time, times_of
from tocsin._imports.systemd.timer import import_timers

SEED = int(os.environ.get("SEED", "1"))
BATCHES, BATCH = 100, 10
TIMES = 20
DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "sunday")


def component(rng, low, high, stars):
    if rng.random() < stars:
        return "*"
    items = []
    for _ in range(rng.choice((1, 1, 1, 2, 3))):
        first = rng.randint(low, rng.choice((min(low + 3, high), high)))
        last, step = rng.randint(first, high), rng.randint(1, max((high - low) // 2, 1))
        even = rng.choice((2, 3, 4, 6))
        endless = rng.choice((f"{first}/{step}", f"{low + first % even}/{even}"))
        forms = (f"{first:02}", f"{first}", f"{first}..{last}", f"{first}..{last}/{step}")
        items.append(rng.choice((*forms, endless)))
    return ",".join(items)


def expression(rng):
    if rng.random() < 0.05:
        return rng.choice(
            ("minutely", "hourly", "daily", "weekly", "monthly", "quarterly", "yearly")
        )
    parts = []
    if rng.random() < 0.3:
        first, last = sorted(rng.sample(range(7), 2))
        parts.append(DAYS[first] + rng.choice(("", f"..{DAYS[last]}", f",{DAYS[last]}")))
    if rng.random() < 0.5:
        year = rng.choice(("*-",) * 8 + ("", "2027-", "28-", "2027..2029-", "2027,2030-"))
        day = rng.choice(
            (
                "-" + component(rng, 1, 31, 0.2),
                "~" + component(rng, 1, 9, 0),
                rng.choice(("-1..7", "-8..14,22..28", "-22..31", "~7/1", "~1")),
            )
        )
        parts.append(year + component(rng, 1, 12, 0.7) + day)
    if not parts or rng.random() < 0.9:
        seconds = ":" + component(rng, 0, 59, 0.05) if rng.random() < 0.15 else ""
        parts.append(f"{component(rng, 0, 23, 0.3)}:{component(rng, 0, 59, 0.05)}{seconds}")
    return " ".join(parts)


def systemd_times(texts, base, zone):
    """The next times of each valid expression."""
    options = [f"--base-time=@{base.timestamp():.0f}", f"--iterations={TIMES}"]
    output = subprocess.run(
        ["systemd-analyze", "calendar", *options, *(each for t in texts for each in (t, "@1"))],
        env={"PATH": os.environ["PATH"], "TZ": zone, "TZDIR": str(ZONE_FOLDER), "LC_ALL": "C"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    ).stdout
    # The expression "@1" separates the results, because an invalid one prints nothing.
    blocks = output.split("Original form: @1\n")
    assert len(blocks) == len(texts) + 1
    pattern = r"(?:Next elapse|Iter\w*\.? #\d+|\(in UTC\)): \w+ (.{19}) UTC"
    return [
        [datetime.fromisoformat(each).replace(tzinfo=UTC) for each in re.findall(pattern, block)]
        for block in blocks[:-1]
    ]


def test_random_timers_fire_as_in_systemd_or_are_reported(tmp_path):
    print("SEED", SEED)
    rng = random.Random(SEED)
    (tmp_path / "a.service").write_text("[Service]\nExecStart=/bin/true\n")
    counts, wrong = Counter(), []
    for _ in range(BATCHES):
        zone = rng.choice(ZONES)
        base = base_time(rng, zone)
        # systemd forks for each time of an expression that names a zone, so few of them do.
        texts = [expression(rng) + f" {zone}" * (rng.random() < 0.01) for _ in range(BATCH)]
        for text, expected in zip(texts, systemd_times(texts, base, zone), strict=True):
            (tmp_path / "a.timer").write_text(f"[Timer]\nOnCalendar={text}\n")
            (imported,) = import_timers([str(tmp_path / "a.timer")], zone=zone, now=NOW)
            if "not a valid" in imported.findings[0].detail:
                counts["invalid"] += 1
                actual = []
            elif imported.verdict == "refused":
                counts["refused"] += 1
                continue
            else:
                actual = times_of(imported, base, TIMES)
                counts[imported.verdict] += 1
                if imported.verdict == "different":
                    counts["different, and seen to differ"] += actual != expected
                    continue
            if actual != expected:
                wrong.append(
                    (
                        text,
                        zone,
                        len(expected),
                        *map(str, (base, *sorted({*actual} ^ {*expected})[:1])),
                    )
                )
                print(wrong[-1], [t in actual for t in sorted({*actual} ^ {*expected})[:1]])
    print(dict(counts))
    assert not wrong
    assert counts["same"] > BATCHES * BATCH * 0.6
