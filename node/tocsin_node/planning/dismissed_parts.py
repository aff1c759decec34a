"""Finds the parts that a new run leaves out, because a person has dismissed the same work.

A dismissal marks one run. `backfill --again` and a trigger make another run, with new keys, which
would do that part after all. The leader therefore compares a run with the job's records of
dismissed parts whenever it creates the run's children, and a plan lists the same parts.

Two runs are the same work if they are for the same scheduled time. A trigger has no such time, so
it is compared by its dates. It must also have the same other input, because a job may be triggered
for many orders on one day. A run that names its parts leaves out none.

A record has only the names of its runs. That of a scheduled run shows its time, but an evicted
trigger's day is unknown, so no run matches it.
"""

import json
import re
from collections import defaultdict
from datetime import UTC, datetime
from typing import NamedTuple

from tocsin_node.core import dates, schemas
from tocsin_node.core.model import SECOND_MS, Cause, Job, JobSpec, Run
from tocsin_node.core.rules.by_request import params
from tocsin_node.core.store import after_results
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import WriteOff
from tocsin_node.planning import days

_TIMED_NAME = re.compile(r"(?P<after>after-)*(?P<time>\d{8}T\d{6}Z)")
_AGAIN_MARK = "~"  # in the name of a run of `backfill --again`, and of its followers


class _Time(NamedTuple):
    time_ms: int
    upstream_job: str  # empty for a time of the job's own schedule


class _Day(NamedTuple):
    dates: tuple[tuple[str, str], ...]  # the name and value of each
    other_input: tuple[str, bytes | None] | None = None  # the other parameters, and the payload


type Parts = dict[str, WriteOff]  # by name


def has_any(state: State, job: str) -> bool:
    if state.schema < schemas.REMEMBERS_DISMISSED_PARTS:
        return False
    return any(record.part for record in state.write_offs.get(job, ()))


class DismissedParts:
    """One job's dismissed parts. It reads them once, so it misses later dismissals."""

    def __init__(self, state: State, job: Job) -> None:
        self._state = state
        self._job = job
        self._by_time: dict[_Time, Parts] = defaultdict(dict)
        self._by_day_of_time: dict[_Day | None, Parts] = defaultdict(dict)
        self._by_day_of_trigger: dict[_Day | None, Parts] = defaultdict(dict)
        for name, parts in self._by_run().items():
            self._add(name, parts)

    def of_run(self, run: Run) -> Parts:
        if run.origin.only:
            return {}
        if run.cause is Cause.TRIGGER:
            day = _day_of(self._state, run)
            if day is None:
                return {}
            return self._by_day_of_time.get(day, {}) | self._by_day_of_trigger.get(day, {})
        if (time := _time_of(run)) is None:
            return {}
        found = self._by_time.get(time, {})
        if _AGAIN_MARK in run.name and (day := _day_of(self._state, run)) is not None:
            return found | self._by_day_of_trigger.get(day, {})
        return found

    def of_time(self, time_ms: int, upstream_job: str = "") -> Parts:
        """What a run of `backfill --again` leaves out, or the follower of such a run."""
        time = _Time(time_ms, upstream_job)
        found = self._by_time.get(time, {})
        if self._by_day_of_trigger and (day := self._day_at(time)) is not None:
            return found | self._by_day_of_trigger.get(day, {})
        return found

    def dates_at(self, time_ms: int, upstream_job: str = "") -> dict[str, str]:
        """The date parameters that make a trigger do the work of a scheduled time."""
        day = self._day_at(_Time(time_ms, upstream_job))
        return dict(day.dates) if day else {}

    def _by_run(self) -> dict[str, Parts]:
        """An earlier team's dismissals do not count."""
        found: dict[str, Parts] = defaultdict(dict)
        for record in self._state.write_offs.get(self._job.name, ()):
            if record.part and not self._state.access.is_earlier(self._job.name, record.time_ms):
                for name in record.runs:
                    found[name][record.part] = record
        return found

    def _add(self, name: str, parts: Parts) -> None:
        run = self._state.runs.get(name)
        if run is not None and run.cause is Cause.TRIGGER:
            self._by_day_of_trigger[_day_of(self._state, run)] |= parts
            return
        time = self._time_in(name) if run is None else _time_of(run)
        if time is not None:
            self._by_time[time] |= parts
            day = self._day_at(time) if run is None else _day_of(self._state, run)
            self._by_day_of_time[day] |= parts

    def _time_in(self, run_name: str) -> _Time | None:
        """A follower's name does not show which of several upstream jobs it followed."""
        match = _TIMED_NAME.match(run_name.rpartition("/")[2])
        if match is None:
            return None
        instant = datetime.strptime(match["time"], "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)
        time_ms = int(instant.timestamp()) * SECOND_MS
        if not match["after"]:
            return _Time(time_ms, "")
        upstream_jobs = {each.job for each in self._job.template.after}
        return _Time(time_ms, upstream_jobs.pop()) if len(upstream_jobs) == 1 else None

    def _day_at(self, time: _Time) -> _Day | None:
        found = dates.of_time(self._spec_of, self._job.name, time.time_ms)
        values = _date_values(self._job.template, found)
        return _Day(values) if values else None

    def _spec_of(self, name: str) -> JobSpec | None:
        job = self._state.job(name)
        return None if job is None else job.template


def _time_of(run: Run) -> _Time | None:
    period = run.origin.period
    if period is None:
        return None
    return _Time(period.nominal_time_ms, after_results.upstream_job(run))


def _day_of(state: State, run: Run) -> _Day | None:
    """None if the run has no date that says which day it is for."""
    values = _date_values(run.template, dates.passed_on(run))
    if not values:
        return None
    others = json.loads(run.origin.params or b"{}")
    for name, _ in values:
        others.pop(name, None)
    if not params.is_other_input(state.spec_of(run), others, run.origin.payload):
        return _Day(values)
    return _Day(values, (json.dumps(others, sort_keys=True), run.origin.payload))


def _date_values(spec: JobSpec, found: dates.Dates) -> tuple[tuple[str, str], ...]:
    """A date with a fixed default is a setting, and not the day that a run is for."""
    names = {
        param.name
        for param in spec.params
        if param.type == "DATE" and (param.today_zone is not None or param.default is None)
    }
    own = (each for each in found if each.name in names)
    return tuple(sorted((each.name, days.resolved(spec, each).isoformat()) for each in own))
