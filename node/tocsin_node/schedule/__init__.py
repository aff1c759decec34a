"""Schedules: cron, interval and one-off times, and what clock changes do to them. Pure, no clock.

    errors     BadSchedule
    cron       parses expressions into lists of values
    wall       the next naive wall time that matches
    zone       offsets of the packaged zone database
    fires      wall times to instants, with the rules for gaps and folds
    timetable  all schedules of a job: next, newest, count
    moved      replans a schedule after its zone's rules change
    exclusion  calendars: the instants at which jobs that name them do not run
    words      preview, description and warnings for people

Only the leader evaluates schedules. It writes the resulting instants to the log for the replicas.
"""

from tocsin_node.schedule.cron import CronSpec, parse_cron
from tocsin_node.schedule.errors import BadSchedule
from tocsin_node.schedule.exclusion import (
    CalendarRules,
    Exclusion,
    calendar_faults,
    clock_text,
    exclusion_of,
    validate_calendar,
)
from tocsin_node.schedule.fires import FOLD_RULES, GAP_RULES, next_fires
from tocsin_node.schedule.moved import first_difference_s, moved
from tocsin_node.schedule.timetable import (
    ScheduleSpec,
    Timetable,
    local_text,
    needs_anchor,
    validate_schedule,
)
from tocsin_node.schedule.words import Fire, describe, preview, surprises
from tocsin_node.schedule.zone import (
    ZoneDatabase,
    installed_zones,
    keep_rules,
    load_zone,
    tzdata_version,
    use_packaged_zones,
)

__all__ = [
    "FOLD_RULES",
    "GAP_RULES",
    "BadSchedule",
    "CalendarRules",
    "CronSpec",
    "Exclusion",
    "Fire",
    "ScheduleSpec",
    "Timetable",
    "ZoneDatabase",
    "calendar_faults",
    "clock_text",
    "describe",
    "exclusion_of",
    "first_difference_s",
    "installed_zones",
    "keep_rules",
    "load_zone",
    "local_text",
    "moved",
    "needs_anchor",
    "next_fires",
    "parse_cron",
    "preview",
    "surprises",
    "tzdata_version",
    "use_packaged_zones",
    "validate_calendar",
    "validate_schedule",
]
