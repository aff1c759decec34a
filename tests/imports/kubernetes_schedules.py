"""Prints seeded random schedules for tests/data/cronjobs/next_times.go."""

import random
from datetime import datetime

# Changes of offset, including ones at midnight and by half an hour.
CHANGES = {
    "UTC": ("2024-02-29T00:00", "2025-01-01T00:00"),
    "Asia/Kolkata": ("2024-06-30T18:30",),
    "Europe/Berlin": ("2024-03-31T01:00", "2024-10-27T01:00"),
    "Europe/London": ("2024-03-31T01:00", "2024-10-27T01:00"),
    "America/New_York": ("2024-03-10T07:00", "2024-11-03T06:00"),
    "Australia/Sydney": ("2024-04-06T16:00", "2024-10-05T16:00"),
    "America/Santiago": ("2024-04-07T03:00", "2024-09-08T04:00"),
    "America/Havana": ("2024-03-10T05:00", "2024-11-03T05:00"),
    "Australia/Lord_Howe": ("2024-04-06T15:00", "2024-10-05T15:30"),
}
NAMES = {12: "JAN Feb mar apr may jun jul aug sep oct nov dec", 6: "SUN Mon tue wed thu fri sat"}
ODD = (
    *("@hourly", "@daily", "@midnight", "@weekly", "@monthly", "@yearly", "@annually", "@DAILY"),
    *("@every 90s", "@every 1h30m", "@every 1.5h", "@every 10ms", "@every 1d", "@reboot"),
    *("0 0 31 2 *", "0 0 30 2 MON", "0 0 29 2 *", "0 0 * * 7", "0 0 L * *", "0 0 0 * * *"),
    *("0 22-2 * * *", "*/0 * * * *", "0 0 1-31 * 1", "0 0 5 * 0-6", "1,,2 +3 * * *"),
)


def field(rng, low, high, any_share):
    def name(value):
        return NAMES[high].split()[value - low] if high in NAMES and rng.random() < 0.3 else value

    def part():
        a, b = sorted(rng.randint(low, 3 if high == 23 and near else high) for _ in range(2))
        step = rng.choice([1, 2, 3, 5, 7, 15, 90])
        a, b = name(a), name(b)
        return rng.choice(
            [f"{a}", f"{a}", f"{a}-{b}", f"{a}-{b}/{step}", f"{a}/{step}", f"*/{step}"]
        )

    near = rng.random() < 0.7  # to the hours in which clocks change
    if rng.random() < any_share:
        return rng.choice(["*", "*", "*", "?", "*/1", f"*,{low}"])
    return ",".join(part() for _ in range(rng.choice([1, 1, 1, 2, 3])))


if __name__ == "__main__":
    rng = random.Random(1)
    fields = ((0, 59, 0.03), (0, 23, 0.2), (1, 31, 0.65), (1, 12, 0.8), (0, 6, 0.65))
    for schedule in [*ODD, *(" ".join(field(rng, *f) for f in fields) for _ in range(1000))]:
        zone = rng.choice(list(CHANGES))
        change = datetime.fromisoformat(rng.choice(CHANGES[zone]) + "Z").timestamp()
        print(zone, int(change) - rng.choice([1, 1801, 3601, 7201, 90_000]), schedule, sep="\t")
