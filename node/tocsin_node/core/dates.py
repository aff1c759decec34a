"""Decides which day a run is for, which `today` and `yesterday` count from.

The state machine cannot read time zones. A `RunDate` therefore names an instant and a zone, and
admission/params.py turns it into a date. A run that `after` starts stores the dates of its upstream
run, so they outlast that run's eviction.

    parameter                       its date
    given by the trigger            that value
    without a zone, in a follower   the upstream run's date of that name, or else that run's day
    any other                       the day of the run's nominal time, or else of its due time

An edit never changes the day of a time that a daily job has already had; see `Moves`.
"""

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from tocsin_node.core.model import DAY_MS, SECOND_MS, JobSpec, Param, Run, RunDate

PASSED_MAX = 33  # the dates that a run passes on: its day, and one for each possible parameter
DEPTH_MAX = 32  # the upstream jobs that are searched for the schedule behind an inherited time
DAY_S = DAY_MS // SECOND_MS

Dates = tuple[RunDate, ...]


def day_params(spec: JobSpec) -> list[Param]:
    """The parameters that default to `today` or `yesterday`."""
    return [param for param in spec.params if param.today_zone is not None]


def schedule_zone(spec: JobSpec) -> str:
    return spec.schedules[0].time_zone if spec.schedules else "UTC"


def day_zone(spec: JobSpec) -> str:
    """The zone in which a job's days are counted."""
    named = next((param.today_zone for param in day_params(spec)), "")
    return named or schedule_zone(spec)


def may_follow(spec: JobSpec) -> bool:
    """Whether a job has a parameter that can take the day of an upstream run."""
    return bool(spec.after) and any(param.today_zone == "" for param in spec.params)


def of_param(spec: JobSpec, param: Param, time_ms: int, upstream: Dates = ()) -> RunDate:
    """The default of a parameter in `day_params`, for a run of that time."""
    # A job with the defaults from before schema 13 keeps its own day until it is deployed again.
    follows = upstream and not param.today_zone and spec.inferred is not None
    found = _inherited(upstream, param.name) if follows else _own(spec, param.today_zone, time_ms)
    if param.yesterday and not found.is_yesterday:
        found = replace(found, is_yesterday=True, days_back=1)
    return replace(found, name=param.name)


def time_of(run: Run) -> int:
    period = run.origin.period
    return run.due_time_ms if period is None else period.nominal_time_ms


def passed_on(run: Run) -> Dates:
    """The dates that a run gives to the runs that follow it."""
    given = msgspec.json.decode(run.origin.params) if run.origin.params else {}
    return _all(run.template, time_of(run), run.origin.upstream_dates, given)


def at(found: Dates, time_ms: int) -> Dates:
    """The same dates for another scheduled time."""
    return tuple(replace(each, time_ms=time_ms) for each in found)


def of_time(spec_of: Callable[[str], JobSpec | None], job: str, time_ms: int) -> Dates:
    """What `passed_on` returns for a job's run of a scheduled time, by current definitions."""
    chain: list[JobSpec] = []
    while len(chain) < DEPTH_MAX and (spec := spec_of(job)) is not None:
        chain.append(spec)
        if spec.schedules or not spec.after:
            break
        job = spec.after[0].job
    dates: Dates = ()
    for spec in reversed(chain):
        dates = _all(spec, time_ms, dates, {})
    return dates


def _all(spec: JobSpec, time_ms: int, upstream: Dates, given: dict[str, object]) -> Dates:
    """A run's day, its date parameters, and then the upstream dates that it does not declare."""
    day = upstream[0] if upstream else _own(spec, "", time_ms)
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
            found[param.name] = of_param(spec, param, time_ms, upstream)
    for each in upstream:
        found.setdefault(each.name, each)
    return tuple(found.values())[:PASSED_MAX]


def _inherited(upstream: Dates, name: str) -> RunDate:
    return next((each for each in upstream if each.name == name), upstream[0])


def _own(spec: JobSpec, named_zone: str | None, time_ms: int) -> RunDate:
    zone = named_zone or schedule_zone(spec)
    if spec.moves is not None and zone == day_zone(spec):
        return of_scheduled(spec, time_ms)
    return RunDate("", time_ms, zone)


def of_scheduled(spec: JobSpec, time_ms: int) -> RunDate:
    """The day of one of a job's times, under the definition that scheduled it."""
    time_s, moves = time_ms // SECOND_MS, spec.moves
    for kept in moves.kept if moves else ():
        if kept.time_s == time_s:
            return RunDate("", time_ms, day_zone(spec), day=kept.day)
    for former in moves.former if moves else ():
        if time_s <= former.until_s and (not former.seconds or time_s % DAY_S in former.seconds):
            return RunDate("", time_ms, former.zone)
    return RunDate("", time_ms, day_zone(spec))
