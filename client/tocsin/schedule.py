"""Schedules say when a job runs.

The cluster validates cron expressions and time zones when a job is stored. Use `Client.preview` to
check a schedule first.
"""

import enum
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
lazy from zoneinfo import ZoneInfo

from tocsin._input.durations import milliseconds

__all__ = ["At", "Cron", "DstFold", "DstGap", "Every", "Schedule", "duration", "instant"]


class DstGap(enum.StrEnum):
    """What happens to a local time that a clock change skips.

    Attributes:
        AUTO: NEXT for fixed-time schedules and gaps of up to 3 hours. SKIP for longer gaps and for
            interval-like schedules.
        SKIP: Do not fire.
        NEXT: Fire once, at the first instant after the gap.
        SHIFT: Fire later by the length of the gap.
    """

    AUTO = "AUTO"
    SKIP = "SKIP"
    NEXT = "NEXT"
    SHIFT = "SHIFT"


class DstFold(enum.StrEnum):
    """Which instant fires when a clock change repeats a local time.

    Attributes:
        AUTO: FIRST for fixed-time schedules, and BOTH for interval-like schedules.
        FIRST: The earlier instant.
        SECOND: The later instant.
        BOTH: Both instants.
    """

    AUTO = "AUTO"
    FIRST = "FIRST"
    SECOND = "SECOND"
    BOTH = "BOTH"


@dataclass(frozen=True, init=False)
class Cron:
    """A cron expression in a time zone.

    Attributes:
        expr: 5 fields (minute, hour, day, month, weekday), or 6 with seconds first.
        time_zone: An IANA time zone, also accepted as `tz`. The machine's own zone is never used.
        dst_gap: What happens to a local time that a clock change skips.
        dst_fold: Which instant fires when a clock change repeats a local time.
        start_time: An aware datetime before which the schedule does not fire.
        end_time: An aware datetime after which the schedule does not fire.

    Raises:
        ValueError: A datetime is naive, or a DST policy is unknown.

    Example:
        >>> weekdays = Cron("30 7 * * MON-FRI", "America/New_York")
        >>> client.preview(weekdays).fires[0].local_time
        '2027-01-01 07:30 EST'
    """

    expr: str
    time_zone: str = "UTC"
    dst_gap: DstGap = DstGap.AUTO
    dst_fold: DstFold = DstFold.AUTO
    start_time: datetime | None = None
    end_time: datetime | None = None

    def __init__(  # noqa: PLR0917
        self,
        expr: str,
        time_zone: str = "UTC",
        dst_gap: DstGap = DstGap.AUTO,
        dst_fold: DstFold = DstFold.AUTO,
        start_time: datetime | None = None,
        end_time: datetime | None = None,
        *,
        tz: str | None = None,
    ) -> None:
        if tz is not None and time_zone != "UTC":
            raise TypeError("give tz or time_zone, not both")
        object.__setattr__(self, "expr", expr)
        object.__setattr__(self, "time_zone", time_zone if tz is None else tz)
        object.__setattr__(self, "start_time", start_time)
        object.__setattr__(self, "end_time", end_time)
        object.__setattr__(self, "dst_gap", DstGap(dst_gap))
        object.__setattr__(self, "dst_fold", DstFold(dst_fold))
        _freeze_bounds(self)

    @classmethod
    def every(cls, interval: timedelta | str, start: datetime, time_zone: str = "UTC") -> Cron:
        """Returns a schedule that fires every N days or weeks at the same local time.

        Unlike `Every`, it keeps its local time across DST changes.

        Args:
            interval: Whole days or weeks, such as `2w`.
            start: The first occurrence. A naive datetime is a local time in `time_zone`.

        Raises:
            ValueError: The interval is not a whole number of days.

        Example:
            >>> Cron.every("2w", datetime(2027, 3, 1, 9), "America/New_York").expr
            '@every 2w from 2027-03-01T09:00'
        """
        days, rest = divmod(duration(interval), timedelta(days=1))
        if rest or days < 1:
            raise ValueError("a local interval must be whole days or weeks, such as 3d or 2w")
        if start.tzinfo is not None:
            start = start.astimezone(ZoneInfo(time_zone)).replace(tzinfo=None)
        length = f"{days}d" if days % 7 else f"{days // 7}w"
        first = start.isoformat(timespec="seconds" if start.second else "minutes")
        return cls(f"@every {length} from {first}", time_zone)


@dataclass(frozen=True, init=False)
class Every:
    """A fixed interval, which DST does not affect.

    Attributes:
        interval: Whole seconds, at least 1. Give a timedelta, or text such as `90s` or `1h30m`.
        start_time: The first occurrence, as an aware datetime. Without it, the interval counts from
            the job's creation.
        end_time: An aware datetime after which the schedule does not fire.

    Raises:
        ValueError: The text is not a duration, or a datetime is naive.

    Example:
        >>> print(Every("1h30m").interval)
        1:30:00
    """

    interval: timedelta
    start_time: datetime | None = None
    end_time: datetime | None = None

    def __init__(
        self,
        interval: timedelta | str,
        start_time: datetime | None = None,
        end_time: datetime | None = None,
    ) -> None:
        object.__setattr__(self, "interval", duration(interval))
        object.__setattr__(self, "start_time", start_time)
        object.__setattr__(self, "end_time", end_time)
        _freeze_bounds(self)


@dataclass(frozen=True)
class At:
    """A single time. A time in the past runs immediately and is marked late.

    Attributes:
        time: An aware datetime, in whole seconds.

    Raises:
        ValueError: The datetime is naive.

    Example:
        >>> launch = At(datetime(2027, 6, 1, 12, tzinfo=UTC))
        >>> print(client.apply_job("launch", handler=report, schedule=launch).job.next_fire_time)
        2027-06-01 12:00:00+00:00
    """

    time: datetime

    def __post_init__(self) -> None:
        object.__setattr__(self, "time", instant(self.time))


Schedule = Cron | Every | At


def duration(value: timedelta | str) -> timedelta:
    """Converts text such as `1h30m` or `500ms` to a timedelta. A timedelta is returned unchanged.

    Raises:
        ValueError: The text is not a duration. Every number needs a unit.
    """
    if isinstance(value, timedelta):
        return value
    found = milliseconds(value)
    if found is None:
        raise ValueError(
            f"{value!r} is not a duration: write a number and a unit (ms, s, m, h, d or w), "
            "such as 90s or 1h30m"
        )
    if found > timedelta.max.days * 86_400_000:
        raise ValueError(f"{value!r} is too long: at most {timedelta.max.days}d")
    return timedelta(microseconds=round(found * 1000))


def instant(value: datetime) -> datetime:
    """Converts an aware datetime to UTC.

    Raises:
        TypeError: The value is not a datetime.
        ValueError: The datetime is naive.
    """
    if not isinstance(value, datetime):
        raise TypeError(f"got {type(value).__name__} for a time: use an aware datetime")
    if value.tzinfo is None:
        raise ValueError(f"{value.isoformat()} has no time zone: use an aware datetime")
    return value.astimezone(UTC)


def _freeze_bounds(schedule: Cron | Every) -> None:
    for name in ("start_time", "end_time"):
        value = getattr(schedule, name)
        if value is not None:
            object.__setattr__(schedule, name, instant(value))
