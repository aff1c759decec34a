"""Decides which day a run is for, which `today` and `yesterday` count from.

The state machine cannot read time zones. A `RunDate` therefore names an instant and a zone, and
admission/params.py turns it into a date. A run that `after` starts stores the dates of its upstream
run, so they outlast that run's eviction.

    parameter                       its date
    given by the trigger            that value
    without a zone, in a follower   the upstream run's date of that name, or else that run's day
    any other                       the day of the run's nominal time, or else of its due time

The zones come from a `DayRule`. An edit never changes the day of work that was accepted before it,
because that work keeps its rule; see store/kept_days.py.
"""

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from tocsin_node.core.model import (
    DAY_MS,
    SECOND_MS,
    DayRule,
    Inferred,
    JobSpec,
    Moves,
    Param,
    Run,
    RunDate,
    ScheduleKind,
)

PASSED_MAX = 33  # the dates that a run passes on: its day, and one for each possible parameter
DEPTH_MAX = 32  # the upstream jobs that are searched for the schedule behind an inherited time
DAY_S = DAY_MS // SECOND_MS

Dates = tuple[RunDate, ...]

_HAS_PLACEHOLDER = Inferred("latest_only", "placeholder")


def day_params(spec: JobSpec) -> list[Param]:
    """The parameters that default to `today` or `yesterday`."""
    return [param for param in spec.params if param.today_zone is not None]


def is_dated(spec: JobSpec) -> bool:
    """Whether a definition tells its runs which day they are for."""
    # A handler that reads its nominal time is declared as not latest-only.
    reads_time = spec.latest_only is False or _HAS_PLACEHOLDER in (spec.inferred or ())
    return reads_time or bool(day_params(spec))


def schedule_zone(spec: JobSpec) -> str:
    """The zone of a job's own schedule, or else that of its application."""
    if not spec.schedules:
        return spec.day_zone or "UTC"
    first = spec.schedules[0]
    return first.time_zone if first.kind is ScheduleKind.CRON else spec.day_zone or first.time_zone


def day_zone(spec: JobSpec) -> str:
    """The zone in which a job's days are counted."""
    return _day_zone(rule_of(spec))


def rule_of(spec: JobSpec) -> DayRule:
    named = tuple((param.name, param.today_zone or "") for param in day_params(spec))
    return DayRule(schedule_zone(spec), named, spec.moves)


def rule_of_run(run: Run) -> DayRule:
    return run.origin.day_rule or rule_of(run.template)


def narrowed(rule: DayRule, from_ms: int, to_ms: int) -> DayRule:
    """A rule without the moves that affect no time between two instants."""
    if rule.moves is None:
        return rule
    from_s, to_s = from_ms // SECOND_MS, to_ms // SECOND_MS
    kept = tuple(each for each in rule.moves.kept if from_s <= each.time_s <= to_s)
    former = tuple(each for each in rule.moves.former if from_s <= each.until_s)
    return replace(rule, moves=Moves(kept, former) if kept or former else None)


def may_follow(spec: JobSpec) -> bool:
    """Whether a job has a parameter that can take the day of an upstream run."""
    return bool(spec.after) and any(param.today_zone == "" for param in spec.params)


def of_run(run: Run, param: Param) -> RunDate:
    """The default of a parameter in `day_params`, for a run."""
    origin = run.origin
    return of_param(run.template, param, time_of(run), origin.upstream_dates, origin.day_rule)


def of_param(
    spec: JobSpec, param: Param, time_ms: int, upstream: Dates = (), rule: DayRule | None = None
) -> RunDate:
    """Likewise, for a run of that time. Without a rule, the run has that of its definition."""
    rule = rule or rule_of(spec)
    named_zone = dict(rule.params).get(param.name, param.today_zone)
    # A job with the defaults from before schema 13 keeps its own day until it is deployed again.
    follows = upstream and not named_zone and spec.inferred is not None
    found = _inherited(upstream, param.name) if follows else _own(rule, named_zone, time_ms)
    if param.yesterday and not found.is_yesterday:
        found = replace(found, is_yesterday=True, days_back=1)
    return replace(found, name=param.name)


def time_of(run: Run) -> int:
    period = run.origin.period
    return run.due_time_ms if period is None else period.nominal_time_ms


def passed_on(run: Run) -> Dates:
    """The dates that a run gives to the runs that follow it."""
    given = msgspec.json.decode(run.origin.params) if run.origin.params else {}
    return _all(run.template, rule_of_run(run), time_of(run), run.origin.upstream_dates, given)


def at(found: Dates, time_ms: int) -> Dates:
    """The same dates for another scheduled time."""
    return tuple(replace(each, time_ms=time_ms) for each in found)


def of_time(
    spec_of: Callable[[str], JobSpec | None],
    job: str,
    time_ms: int,
    kept_rule: Callable[[str], DayRule | None] = lambda _: None,
) -> Dates:
    """What `passed_on` returns for a job's run of a scheduled time, by current definitions.

    Args:
        kept_rule: the rule that the time has kept in a job, if it has one.
    """
    chain: list[tuple[JobSpec, DayRule]] = []
    while len(chain) < DEPTH_MAX and (spec := spec_of(job)) is not None:
        chain.append((spec, kept_rule(job) or rule_of(spec)))
        if spec.schedules or not spec.after:
            break
        job = spec.after[0].job
    dates: Dates = ()
    for spec, rule in reversed(chain):
        dates = _all(spec, rule, time_ms, dates, {})
    return dates


def _all(
    spec: JobSpec, rule: DayRule, time_ms: int, upstream: Dates, given: dict[str, object]
) -> Dates:
    """A run's day, its date parameters, and then the upstream dates that it does not declare."""
    day = upstream[0] if upstream else _own(rule, "", time_ms)
    found = {"": day}
    for param in spec.params:
        if param.type != "DATE":
            continue
        value = given.get(param.name, param.default)
        if isinstance(value, str):
            found[param.name] = replace(
                day, name=param.name, day=value, is_yesterday=param.yesterday
            )
        elif param.today_zone is not None:
            found[param.name] = of_param(spec, param, time_ms, upstream, rule)
    for each in upstream:
        found.setdefault(each.name, each)
    return tuple(found.values())[:PASSED_MAX]


def _inherited(upstream: Dates, name: str) -> RunDate:
    return next((each for each in upstream if each.name == name), upstream[0])


def _own(rule: DayRule, named_zone: str | None, time_ms: int) -> RunDate:
    zone = named_zone or rule.zone
    if rule.moves is not None and zone == _day_zone(rule):
        return _moved(rule, time_ms)
    return RunDate("", time_ms, zone)


def _day_zone(rule: DayRule) -> str:
    first_named = next((zone for _, zone in rule.params), "")
    return first_named or rule.zone


def of_scheduled(spec: JobSpec, time_ms: int) -> RunDate:
    """The day of one of a job's times, under the definition that scheduled it."""
    return _moved(rule_of(spec), time_ms)


def _moved(rule: DayRule, time_ms: int) -> RunDate:
    time_s, moves = time_ms // SECOND_MS, rule.moves
    for kept in moves.kept if moves else ():
        if kept.time_s == time_s:
            return RunDate("", time_ms, _day_zone(rule), day=kept.day)
    for former in moves.former if moves else ():
        if time_s <= former.until_s and (not former.seconds or time_s % DAY_S in former.seconds):
            return RunDate("", time_ms, former.zone)
    return RunDate("", time_ms, _day_zone(rule))
