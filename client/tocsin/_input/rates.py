"""The spelling of a rate, and the rates that a job may have."""

from decimal import Decimal
from functools import lru_cache
from typing import NamedTuple

from tocsin._input.durations import milliseconds

CHARS_MAX = 40
RUNS_MAX = 1_000_000
INTERVAL_MS_MIN = 1_000
INTERVAL_MS_MAX = 86_400_000
# A new leader waits for one such gap before it starts a run of the job.
GAP_MS_MAX = 60_000


class Rate(NamedTuple):
    runs: int
    interval_ms: Decimal


def parse_rate(text: str) -> Rate:
    """Parses `10/s`, `100/1m` or `1/5m`. Raises ValueError for anything else."""
    if len(text) > CHARS_MAX:
        raise ValueError(f"got {len(text)} characters, allowed: at most {CHARS_MAX}")
    runs, _, interval = (part.strip() for part in text.partition("/"))
    interval_ms = milliseconds(interval if interval[:1].isdigit() else f"1{interval}")
    if interval_ms is None or not runs.isdecimal():
        raise ValueError(f"got {text!r}, expected RUNS/INTERVAL such as 10/s or 100/1m")
    return Rate(int(runs), interval_ms)


@lru_cache(maxsize=1_024)
def job_rate(text: str) -> Rate:
    """Parses a job's rate. Raises ValueError unless it is within the limits."""
    rate = parse_rate(text)
    if not 1 <= rate.runs <= RUNS_MAX:
        raise ValueError(f"got {text!r}, allowed: 1 to {RUNS_MAX} runs per interval")
    if not INTERVAL_MS_MIN <= rate.interval_ms <= INTERVAL_MS_MAX:
        raise ValueError(f"got {text!r}, allowed: an interval of 1s to 1d, as in 50/1s")
    if rate.interval_ms > rate.runs * GAP_MS_MAX:
        raise ValueError(
            f"got {text!r}, allowed: at least one run a minute; for a lower rate, put the job on "
            "a queue of its own, and run `tocsin queue set QUEUE --rate RATE`"
        )
    return rate
