"""Refuses a trigger that would do the work of an undone time under new keys.

Such a run has no scheduled time, so it settles no row, and a repair would do that work again.

The leader decides this before it proposes the trigger, because dates and stuck runs depend on its
time zones and its clock.
"""

import json
from itertools import islice
from typing import NamedTuple

from tocsin import _advice
from tocsin_node.admission import RequestError
from tocsin_node.admission.params import values_of
from tocsin_node.core import dates
from tocsin_node.core.command import TriggerJob
from tocsin_node.core.model import Cause, Job, Origin, first_stage, manual_run_name, new_run
from tocsin_node.core.rules.by_request import keyed, params, triggers
from tocsin_node.core.rules.pipelines import dependants
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry
from tocsin_node.leader.blocked.kinds import RUNS_MAX
from tocsin_node.leader.blocked.stuck import StuckRuns
from tocsin_node.leader.dispatch.sessions import Serving

_STAYS = (
    "which a trigger would run with new idempotency keys and leave listed, so a repair would "
    "repeat it; to finish it"
)


class _Span(NamedTuple):
    """The scheduled times of one row."""

    first_ms: int
    last_ms: int
    upstream_dates: dates.Dates


class RepeatedParts:
    """Judges triggers against one state. It caches results, so do not keep it across an await."""

    def __init__(self, state: State, now_ms: int, serving: Serving) -> None:
        self._state = state
        self._now_ms = now_ms
        self._serving = serving
        self._spans: dict[str, list[_Span]] = {}

    def refusal(self, command: TriggerJob) -> RequestError | None:
        job = self._state.job(command.name)
        if job is None or not self._applies_to(job) or not self._creates_run(command):
            return None
        if command.only:
            problem = self._of_some_parts(job, command)
        elif has_parts(job):
            problem = self._of_all_parts(job, command)
        else:
            problem = self._of_date(job, command)
        if not problem:
            return None
        message = (
            f"job {job.name} {problem}; to run it anyway, trigger it with --again "
            "(in a program: again)"
        )
        return RequestError("JOB_HAS_UNDONE_TIMES", message)

    def _of_all_parts(self, job: Job, command: TriggerJob) -> str:
        if _has_input_of(job, command, self._undone_spans(job)):
            return (
                "has undone times, and a trigger would run all its parts with new idempotency "
                "keys, even those that have succeeded; to finish only what is undone: "
                f"{_advice.repair(job.name)}"
            )
        if job.paused and _has_input_of(job, command, self._paused_spans(job)):
            return (
                "has times that wait for the end of its pause, and they would repeat the parts of "
                f"a trigger; to run them: tocsin job resume {job.name}"
            )
        return ""

    def _of_some_parts(self, job: Job, command: TriggerJob) -> str:
        chosen = set(command.only)
        spans = [
            _span_of(self._state, entry)
            for entry in undone.entries(self._state, job.name)
            if not (entry.is_triggered or chosen.isdisjoint(entry.part_names))
        ]
        if not _has_input_of(job, command, spans):
            return ""
        return f"has such a part undone for a scheduled time, {_STAYS}: {_advice.repair(job.name)}"

    def _of_date(self, job: Job, command: TriggerJob) -> str:
        """For a job without parts, only its dates show that a trigger is for an undone time."""
        if job.name not in self._state.undone:
            return ""
        due_ms = max(self._now_ms + command.delay_ms, command.at_time_ms)
        values = _values_at(job, due_ms, ())
        days = {param.name: values[param.name] for param in dates.day_params(job.template)}
        if not _has_input_of(job, command, self._undone_spans(job), days):
            return ""
        return f"has undone work for that date, {_STAYS}: {_advice.repair(job.name)}"

    def _paused_spans(self, job: Job) -> list[_Span]:
        """The times that a resume starts: those that have come due, and those of waiting runs."""
        state = self._state
        names = islice(state.untriggered.get(job.name, ()), RUNS_MAX)
        origins = (state.runs[name].origin for name in names)
        spans = [
            _Span(period.from_ms, period.to_ms, origin.upstream_dates)
            for origin in origins
            if (period := origin.period) is not None
        ]
        if job.next_time_ms is not None and job.next_time_ms <= self._now_ms:
            spans.append(_Span(job.next_time_ms, self._now_ms, ()))
        return spans

    def _applies_to(self, job: Job) -> bool:
        return may_repeat_work(job) and not undone.is_latest_only(self._state, job)

    def _creates_run(self, command: TriggerJob) -> bool:
        """A restored timer was accepted before, and so was a repeated request."""
        state = self._state
        if command.is_restored:
            return False
        if state.requests.find(command.request) is not None:
            return False
        if triggers.holds_id(state, manual_run_name(command.name, command.request.id)):
            return False
        if command.keep_unfinished:
            return keyed.unfinished(state, command) is None
        return not command.keep_existing or keyed.replaceable(state, command) is None

    def _undone_spans(self, job: Job) -> list[_Span]:
        if job.name not in self._spans:
            self._spans[job.name] = self._read_spans(job)
        return self._spans[job.name]

    def _read_spans(self, job: Job) -> list[_Span]:
        """The scheduled work on a job's list that needs attention."""
        state = self._state
        entries = undone.entries(state, job.name)
        spans = [
            _span_of(state, entry) for entry in entries if not (entry.quiet or entry.is_triggered)
        ]
        spec = job.template
        if not (spec.schedules or spec.after or spec.fixed_delay_ms):
            return spans
        for stuck in StuckRuns(state, self._now_ms, self._serving).of(job):
            origin = state.runs.get(stuck.whole, stuck.run).origin
            if stuck.is_quiet or origin.is_triggered:
                continue
            if (period := origin.period) is None:
                spans.append(_Span(origin.due_time_ms, origin.due_time_ms, ()))
            else:
                spans.append(_Span(period.from_ms, period.to_ms, origin.upstream_dates))
        return spans


def may_repeat_work(job: Job | None) -> bool:
    if job is None:
        return False
    spec = job.template
    return has_parts(job) or bool(spec.params and spec.fan_out is None and dates.day_params(spec))


def has_parts(job: Job) -> bool:
    return job.template.fan_out is not None and not job.template.is_each_host


def _span_of(state: State, entry: Entry) -> _Span:
    inherited = entry.upstream_dates
    if entry.upstream and not inherited:
        inherited = dependants.dates_of(state, entry.upstream, entry.period)
    return _Span(*entry.bounds_ms, inherited)


def _has_input_of(
    job: Job, command: TriggerJob, spans: list[_Span], default_days: dict[str, str] | None = None
) -> bool:
    """Whether a trigger gives nothing that the times lack. It may name one of their dates.

    Args:
        default_days: the dates to compare if the trigger names none. Default: any date matches.
    """
    if not spans:
        return False
    values = json.loads(command.params or b"{}")
    dated = (param.name for param in job.template.params if param.today_zone is not None)
    given = {name: str(values.pop(name)) for name in dated if name in values}
    days = (default_days or {}) | given
    if params.is_other_input(job.spec, values, command.payload):
        return False
    return not days or any(_has_days(job, span, days) for span in spans)


def _has_days(job: Job, span: _Span, days: dict[str, str]) -> bool:
    first = _values_at(job, span.first_ms, span.upstream_dates)
    last = _values_at(job, span.last_ms, span.upstream_dates)
    return all(first[name] <= day <= last[name] for name, day in days.items())


def _values_at(job: Job, time_ms: int, upstream: dates.Dates) -> dict[str, str]:
    """The parameters of a run that is due at a time, as text. ISO dates sort by their text."""
    inherited = dates.at(upstream, time_ms)
    origin = Origin(Cause.TRIGGER, None, time_ms, time_ms, 0, upstream_dates=inherited)
    run = new_run(job, manual_run_name(job.name, "probe"), origin, first_stage(origin))
    return {name: str(value) for name, value in values_of(run).items()}
