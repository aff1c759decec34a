"""Stores the time zone rules that schedules are evaluated with, and begins tzdata updates.

Each schedule names the tzdata release of its zone's rules. Every leader therefore uses the same
rules, whatever its host has installed, and an audit of past occurrences can use the rules that
applied then. This module treats the rules as opaque bytes.

Only zones in use are stored, at two or three kilobytes each. A zone gets a new version only when
its rules change. The newest `RULES_MAX` versions are kept, which limits how far back audits go.
"""

from collections.abc import Container, Iterator

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.command import BeginTzdata, SetZones
from tocsin_node.core.model import (
    CalendarSpec,
    Job,
    JobSpec,
    Schedule,
    ScheduleKind,
    WideKind,
)
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.definitions import bulk
from tocsin_node.core.store.history import put_calendar
from tocsin_node.core.store.state import State

ZONES_MAX = 1_000  # the most time zones that the cluster stores; tzdata has about 600
RULES_MAX = 4  # how many versions of one zone's rules are kept
RULES_BYTES_MAX = 64 * 1024  # the size limit for one version of one zone's rules
FIXED = ("UTC", "Etc/UTC")  # zones whose rules never change


def zone_of(schedule: Schedule) -> str | None:
    """The zone whose rules affect a schedule; None if it depends on no rules."""
    if schedule.kind is not ScheduleKind.CRON or schedule.time_zone in FIXED:
        return None
    return schedule.time_zone


def zone_of_calendar(spec: CalendarSpec) -> str | None:
    return None if spec.time_zone in FIXED else spec.time_zone


def with_rules(state: State, schedule: Schedule) -> Schedule:
    """Returns the schedule, set to use the cluster's current rules for its time zone."""
    key = zone_of(schedule)
    return schedule if key is None else replace(schedule, rules=state.zones.get(key, ""))


def rules_before(state: State, key: str, release: str) -> str:
    """The newest stored release of a zone's rules other than `release`; "" if there is none."""
    kept = [named[1] for named in state.zone_rules if named[0] == key and named[1] != release]
    return kept[-1] if kept else ""


def refusal(state: State, spec: JobSpec) -> Rejected | None:
    """Rejects a job definition if its time zone rules have changed since the leader read them."""
    for schedule in spec.schedules if state.zones else ():
        key = zone_of(schedule)
        if key is not None and state.zones.get(key, "") != schedule.rules:
            return Rejected(
                Reason.STALE_PLAN, f"the rules of time zone {key} were changed concurrently"
            )
    return None


def calendar_refusal(state: State, spec: CalendarSpec) -> Rejected | None:
    """Rejects a calendar change during a tzdata update, or one made with outdated zone rules."""
    busy = next((one for one in state.wide_active.values() if one.kind is WideKind.TZDATA), None)
    if busy is not None:
        return _busy(busy.id, busy.done, busy.total)
    key = zone_of_calendar(spec) if state.zones else None
    if key is not None and state.zones.get(key, "") != spec.rules:
        return Rejected(
            Reason.STALE_PLAN, f"the rules of time zone {key} were changed concurrently"
        )
    return None


def set_zones(state: State, command: SetZones) -> Result:
    """Stores time zone rules.

    A zone that had no stored rules uses the new rules at once. Any other zone keeps its current
    rules until `begin_tzdata` switches it.
    """
    for rules in command.rules:
        named = rules.key, rules.release
        if named in state.zone_rules or len(rules.data) > RULES_BYTES_MAX:
            continue
        if rules.key not in state.zones:
            if len(state.zones) >= ZONES_MAX:
                return Rejected(
                    Reason.QUOTA_EXCEEDED,
                    f"the cluster has reached its limit of {ZONES_MAX} time zones",
                )
            state.zones[rules.key] = rules.release
        state.put_zone_rules(rules)
    return Applied()


def begin_tzdata(state: State, command: BeginTzdata) -> Result:
    """Begins a tzdata update, and returns its bulk operation."""
    release = command.release
    if state.tzdata == release and not _catches_up(state, command):
        return Applied(bulk.latest(state, WideKind.TZDATA, release), repeated=True)
    if state.tzdata != command.before:
        return Rejected(Reason.STALE_PLAN, f"the cluster already uses tzdata {state.tzdata}")
    replanning = (one for one in state.wide_active.values() if one.kind is not WideKind.BACKFILL)
    if (busy := next(replanning, None)) is not None:
        return _busy(busy.id, busy.done, busy.total)
    if state.index in state.wide:
        # A bulk operation's id is its log index, so an entry can begin only one.
        return Rejected(Reason.STALE_PLAN, "another wide change started in the same log entry")
    if any((key, release) not in state.zone_rules for key in command.zones):
        return Rejected(Reason.STALE_PLAN, f"some rules of tzdata {release} are not stored yet")
    state.tzdata = release
    for key in command.zones:
        state.zones[key] = release
        _forget(state, key)
    changed = dict.fromkeys(command.zones)
    for calendar in list(state.calendars.values()) if changed else ():
        if calendar.spec.time_zone in changed:
            # Give the calendar a new version that uses the new rules. Each of its jobs switches to
            # that version when this update replans the job.
            spec = replace(calendar.spec, rules=release)
            put_calendar(state, replace(calendar, version=state.index, spec=spec))
    total = command.total if changed else 0
    return Applied(bulk.begin(state, WideKind.TZDATA, release, total=total, walk=bool(changed)))


def _catches_up(state: State, command: BeginTzdata) -> bool:
    """Whether a command repeats the update to the tzdata release that this shard already uses.

    A repeat is allowed because rules that came from another shard can be of a different release.
    """
    is_again = command.before == command.release and bool(command.zones)
    return state.schema >= schemas.REPEATS_ZONE_UPDATES and is_again and not is_updating(state)


def is_updating(state: State) -> bool:
    return any(one.kind is WideKind.TZDATA for one in state.wide_active.values())


def rules_in_use(state: State, spec: JobSpec) -> Iterator[tuple[str, str]]:
    """Yields the zone and release of each of a job's schedules and calendars."""
    for schedule in spec.schedules:
        if (key := zone_of(schedule)) is not None:
            yield key, schedule.rules
    for calendar in state.calendars_of(spec):
        yield calendar.time_zone, calendar.rules


def waits_for_rules(state: State, job: Job, *, zones: Container[str], release: str) -> bool:
    """Whether a job still uses older rules for a time zone that a tzdata release changes.

    Args:
        zones: the time zones whose rules `release` changes.
    """
    spec = job.template
    for schedule in spec.schedules:
        is_cron = schedule.kind is ScheduleKind.CRON
        if is_cron and schedule.rules != release and schedule.time_zone in zones:
            return True
    for name, version in zip(spec.exclusions, spec.calendars, strict=True):
        planned = state.calendar_versions[name, version]
        if planned.time_zone in zones and planned.rules != release:
            return True
    return False


def _forget(state: State, key: str) -> None:
    """Drops a zone's oldest rules beyond `RULES_MAX`, but never its current ones."""
    kept = [named for named in state.zone_rules if named[0] == key]
    for named in kept[: max(0, len(kept) - RULES_MAX)]:
        if named[1] != state.zones[key]:
            state.drop_zone_rules(named)


def _busy(id_: int, done: int, total: int) -> Rejected:
    return Rejected(
        Reason.WIDE_CHANGE_IN_PROGRESS,
        f"another wide change has updated {done} of {total} jobs; retry when it finishes",
        {"change": str(id_)},
    )
