"""An exclusion calendar names local times at which jobs are not scheduled.

Store one with `Client.apply_calendar`, and list it in a job's `exclusions`.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, datetime

__all__ = [
    "Calendar",
    "CalendarApplied",
    "CalendarDates",
    "CalendarPreview",
    "CalendarStretch",
    "CalendarWindow",
    "OnExcluded",
    "Weekday",
    "WideChangeProgress",
]


class OnExcluded(enum.StrEnum):
    """What happens to an occurrence whose nominal time a calendar excludes.

    Attributes:
        DEFAULT: The same as SKIP.
        SKIP: Record it as skipped.
        NEXT: Make it due at the next instant that is not excluded.
    """

    DEFAULT = "DEFAULT"
    SKIP = "SKIP"
    NEXT = "NEXT"


class Weekday(enum.StrEnum):
    """A day of the week."""

    UNKNOWN = "UNKNOWN"
    MONDAY = "MONDAY"
    TUESDAY = "TUESDAY"
    WEDNESDAY = "WEDNESDAY"
    THURSDAY = "THURSDAY"
    FRIDAY = "FRIDAY"
    SATURDAY = "SATURDAY"
    SUNDAY = "SUNDAY"


@dataclass(frozen=True)
class CalendarDates:
    """An inclusive range of local dates.

    Attributes:
        first: A date, or text such as `2026-12-25`.
        last: The last date. If empty, the same as `first`.
    """

    first: str | date
    last: str | date = ""

    def __post_init__(self) -> None:
        for name in ("first", "last"):
            value = getattr(self, name) or self.first
            if isinstance(value, date):
                value = value.isoformat()[:10]
            object.__setattr__(self, name, value)


@dataclass(frozen=True)
class CalendarWindow:
    """A weekly window of local time.

    Attributes:
        weekdays: The days on which the window starts.
        start: The start time, such as `22:00`.
        end: The end time, exclusive. If it is not later than `start`, it is on the next day.
    """

    weekdays: Sequence[Weekday | str]
    start: str = "00:00"
    end: str = "24:00"

    def __post_init__(self) -> None:
        object.__setattr__(self, "weekdays", tuple(Weekday(day) for day in self.weekdays))


@dataclass(frozen=True, kw_only=True)
class WideChangeProgress:
    """The progress of replanning jobs after a calendar or time zone database change.

    Attributes:
        id: The log index of the entry that started the change.
        total_count: The number of affected jobs at the start.
        done_count: The number of jobs updated so far.
        begin_time: When it started. Occurrences due up to this time are decided as before.
        end_time: When it finished. None until then.
    """

    id: int
    total_count: int
    done_count: int
    begin_time: datetime | None
    end_time: datetime | None


@dataclass(frozen=True, kw_only=True)
class Calendar:
    """A named set of local times. It excludes an instant if any of its rules matches.

    Attributes:
        name: `namespace/calendar`, or `calendar` in the namespace `default`.
        time_zone: The IANA time zone of the rules. Empty means UTC.
        dates: Excluded date ranges. At most 1,000.
        windows: Excluded weekly windows. At most 64.
        crons: Cron expressions, at most 16. One with 5 fields excludes each minute that it matches,
            and one with 6 fields each second.
        description: What the calendar is for. At most 256 characters.
        uid: Output only. The log index of its creation.
        etag: The log index of its last change. If not 0, `apply_calendar` fails when the calendar
            has changed.
        create_time, update_time: Output only.
        job_count: Output only. The number of jobs that use it.
        change: Output only. The progress of its last change, if that was recent.
    """

    name: str
    time_zone: str = ""
    dates: Sequence[CalendarDates] = ()
    windows: Sequence[CalendarWindow] = ()
    crons: Sequence[str] = ()
    description: str = ""
    uid: int = 0
    etag: int = 0
    create_time: datetime | None = None
    update_time: datetime | None = None
    job_count: int = 0
    change: WideChangeProgress | None = None


@dataclass(frozen=True, kw_only=True)
class CalendarApplied:
    """The result of `Client.apply_calendar`.

    Attributes:
        calendar: The stored calendar.
        created: The calendar did not exist before.
        changed: False if the stored calendar was identical.
        warnings: What to know about the change, such as waiting times that it excludes.
    """

    calendar: Calendar
    created: bool
    changed: bool
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class CalendarStretch:
    """A continuous excluded period.

    Attributes:
        from_time: The first excluded second.
        to_time: The first instant after the period. None if the period never ends.
        local_from, local_to: The same time as text, in the calendar's zone.
        rules: A description of each rule that matches `from_time`.
    """

    from_time: datetime
    to_time: datetime | None
    local_from: str
    local_to: str
    rules: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class CalendarPreview:
    """The result of `Client.preview_calendar`.

    Attributes:
        stretches: The excluded periods, earliest first.
        warnings: Behaviour of the calendar that may be unintended.
    """

    stretches: Sequence[CalendarStretch]
    warnings: Sequence[str]
