"""Expands the ranges of a job's ledger into single occurrences, and adds backfilled times."""

from collections.abc import Iterator
from heapq import merge

from msgspec.structs import replace

from tocsin.v1.overview_pb2 import GetTimelineResponse
from tocsin_node.core.model import Job, Outcome, Range, RunState, utc_name
from tocsin_node.core.rules.pipelines.backfill import REASON
from tocsin_node.core.rules.undone_work import written_off
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.state import State
from tocsin_node.planning.planner import latest_time
from tocsin_node.planning.states import JobStates
from tocsin_node.planning.timeline import TimeState
from tocsin_node.service import _convert
from tocsin_node.service.overview._runs import run_summary

# A ledger range of skipped or merged occurrences is listed one occurrence at a time only if it has
# at most this many. A longer range is shown as a single entry.
EXPANDED_MAX = 20

_UNSUCCESSFUL = _convert.RUN_STATE[RunState.FAILED], _convert.RUN_STATE[RunState.CANCELLED]
_WITHOUT_RUN = _convert.OUTCOME[Outcome.SKIPPED], _convert.OUTCOME[Outcome.MISSED]


def entries(
    state: State, job: Job, states: JobStates, before_ms: int, now_ms: int
) -> Iterator[GetTimelineResponse.Entry]:
    """Returns an iterator over a job's timeline entries before `before_ms`, newest first.

    The caller may pause, and so let the state change, once it has taken the first entry.
    """
    found = merge(
        _recorded(state, job, before_ms, now_ms),
        (_backfilled(each, now_ms) for each in states.backfilled(0, before_ms - 1)),
        key=lambda entry: -entry.range.from_time.ToMilliseconds(),
    )
    return (_with_dismissal(state, job, entry) for entry in found)


def _with_dismissal(
    state: State, job: Job, entry: GetTimelineResponse.Entry
) -> GetTimelineResponse.Entry:
    time_ms = entry.range.from_time.ToMilliseconds()
    if entry.range.count != 1 or state.job(job.name) is None:
        return entry
    if entry.result in _UNSUCCESSFUL:
        entry.dismissed = written_off.has_result(state, job.name, time_ms)
    elif not entry.result and entry.range.outcome in _WITHOUT_RUN:
        entry.dismissed = written_off.has_time(state, job, time_ms)
    return entry


def _backfilled(each: TimeState, now_ms: int) -> GetTimelineResponse.Entry:
    run, time_ms = each.run, each.time_ms
    version, index = (run.version, run.create_index) if run else (0, 0)
    single = Range(time_ms, time_ms, 1, Outcome.RUN, "", REASON, version, index)
    entry = GetTimelineResponse.Entry(
        range=_convert.occurrences(single), run=run_summary(run, now_ms) if run else None
    )
    if each.result is not None:
        entry.result = _convert.RUN_STATE[each.result]
    return entry


def _recorded(
    state: State, job: Job, before_ms: int, now_ms: int
) -> Iterator[GetTimelineResponse.Entry]:
    ranges = [each for each in state.ledger[job.name].ranges if each.from_ms < before_ms]
    specs = {each.version: state.definition(job.name, each.version) for each in ranges}
    results = ResultReader(state, job)
    for stored in reversed(ranges):
        if stored.outcome is not Outcome.RUN and stored.count > EXPANDED_MAX:
            yield GetTimelineResponse.Entry(range=_convert.occurrences(stored))
            continue
        time_ms = before_ms
        while time_ms > stored.from_ms:
            if time_ms > stored.to_ms:
                time_ms = stored.to_ms
            else:
                earlier_ms = latest_time(
                    specs[stored.version],
                    anchor_time_ms=job.anchor_time_ms,
                    after_ms=stored.from_ms,
                    until_ms=time_ms - 1,
                )
                time_ms = earlier_ms or stored.from_ms
            single = replace(stored, from_ms=time_ms, to_ms=time_ms, count=1)
            run = state.runs.get(f"{job.name}/{utc_name(time_ms)}")
            summary = run_summary(run, now_ms) if run and stored.outcome is Outcome.RUN else None
            entry = GetTimelineResponse.Entry(range=_convert.occurrences(single), run=summary)
            if (result := results.at(time_ms)) is not None:
                entry.result = _convert.RUN_STATE[result]
            yield entry
