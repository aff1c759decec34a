"""Reads the dates of core/dates.py with the rules of their time zones."""

from contextlib import suppress
from datetime import date, datetime, time, timedelta

from msgspec.structs import replace

from tocsin_node.core import dates
from tocsin_node.core.command import Decision
from tocsin_node.core.model import SECOND_MS, JobSpec, RunDate
from tocsin_node.planning.windows import zone_of
from tocsin_node.schedule import load_zone
from tocsin_node.schedule.zone import Zone


def zone_named(spec: JobSpec, key: str) -> Zone:
    """A zone, with the rules that a job's schedule uses if it is that schedule's."""
    return zone_of(spec) if key == dates.schedule_zone(spec) else load_zone(key)


def resolved(spec: JobSpec, found: RunDate) -> date:
    day = zone_named(spec, found.zone).local(found.time_ms // SECOND_MS).date()
    if found.day:
        with suppress(ValueError):  # Before schema 7, a retry did not check a trigger's values.
            day = date.fromisoformat(found.day)
    return day if day == date.min else day - timedelta(days=found.days_back)


def of_scheduled(spec: JobSpec, time_ms: int) -> date:
    """The day that one of a job's times is for."""
    return resolved(spec, dates.of_scheduled(spec, time_ms))


def with_day_starts(spec: JobSpec, decisions: tuple[Decision, ...]) -> tuple[Decision, ...]:
    """Tells the state machine which times of a job that `merges_days` share a day."""
    if not spec.merges_days:
        return decisions
    keys = {param.today_zone or dates.schedule_zone(spec) for param in dates.day_params(spec)}
    zones = [zone_named(spec, key) for key in keys]
    return tuple(_with_day_start(decision, zones) for decision in decisions)


def _with_day_start(decision: Decision, zones: list[Zone]) -> Decision:
    if decision.occurrence_ms is None:
        return decision
    start_ms = max(_midnight_ms(zone, decision.occurrence_ms) for zone in zones)
    return replace(decision, day_start_ms=start_ms)


def _midnight_ms(zone: Zone, time_ms: int) -> int:
    day = zone.local(time_ms // SECOND_MS).date()
    return int(datetime.combine(day, time.min, zone.info).timestamp()) * SECOND_MS
