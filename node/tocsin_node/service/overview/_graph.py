"""Fills in a dependency graph with each job's state for the period that the caller chose."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from tocsin.v1 import overview_pb2 as pb
from tocsin_node.core.model import FINAL_STATES, SCHEDULED_CAUSES, Job, Outcome, Run, RunState
from tocsin_node.core.rules import needs
from tocsin_node.core.rules.calendars import EXCLUDED
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.state import State
from tocsin_node.planning import graph
from tocsin_node.planning.graph import Graph, Member, Span
from tocsin_node.planning.needs import Judge
from tocsin_node.service._convert import put_time

JOBS_DEFAULT, JOBS_MAX = 100, 500
TIMES_MAX = 2_000  # the limit on nominal times, and on runs, that are examined for one job
ALL_TIMES_MAX = 50_000
TIMES_PER_STEP = 32

# When the graph covers several nominal times of one job, they may be in different states. The job
# shows the state that comes first in this list.
ORDER = (
    "failed",
    "cancelled",
    "missed",
    "skipped",
    "paused",
    "retry_wait",
    "leased",
    "waiting",
    "pending",
    "unknown",
    "not_due",
    "succeeded",
    "excluded",
)


class _Found(NamedTuple):
    state: str
    time_ms: int
    run: Run | None = None


def fill(
    proto: pb.JobGraph, found: Graph, at_ms: int, sees: Callable[[str], bool]
) -> Iterator[None]:
    proto.job = found.root.name
    put_time(proto.time, found.time_ms)
    put_time(proto.previous_time, found.previous_ms)
    put_time(proto.next_time, found.next_ms)
    state, most = found.state, min(TIMES_MAX, ALL_TIMES_MAX // len(found.members))
    for member in found.members.values():
        job, spec = member.job, member.job.template
        node = proto.nodes.add(job=job.name, level=member.level, omitted_count=member.omitted)
        node.needs.extend(each.job for each in spec.needs if each.job in found.members)
        node.after.extend(each.job for each in spec.after if each.job in found.members)
        results: list[_Found] = []
        if found.time_ms is None:
            yield from _newest_run(state, job, at_ms, most, results)
        elif member.span is not None:
            yield from _results(state, member, member.span, most, results)
        node.truncated = len(results) > most
        _summarise(node, state, results[:most], sees)
        yield


def _summarise(
    node: pb.GraphNode, state: State, results: list[_Found], sees: Callable[[str], bool]
) -> None:
    if not results:
        node.state = "no_run"
        return
    worst = min(results, key=lambda each: ORDER.index(each.state))
    counts = Counter(each.state for each in results)
    is_unsure = node.truncated and worst.state in ("succeeded", "excluded")
    node.state = "unknown" if is_unsure else worst.state
    node.count, node.succeeded_count = len(results), counts["succeeded"]
    put_time(node.from_time, results[0].time_ms)
    put_time(node.to_time, results[-1].time_ms)
    if worst.run is None or (run := state.runs.get(worst.run.name)) is None:
        return
    if worst.state != "succeeded" or len(results) == 1:
        node.run = run.name
    job = state.job(run.job)
    # An explanation names upstream jobs and their results, so the caller must see all of them.
    if job and all(sees(need.job) for need in (*job.template.needs, *run.template.needs)):
        if _word(run) == "waiting":
            node.reason = Judge(state).explain(run)
        elif needs.unmet_cause(run):
            node.reason = run.reason


def _word(run: Run) -> str:
    is_waiting = run.state is RunState.PENDING and run.awaits_needs
    return "waiting" if is_waiting else run.state.name.lower()


def _runs(state: State, job: Job, most: int) -> Iterator[Run]:
    """A job's newest runs, newest first."""
    own = state.run_indexes.get(job.name)
    names = list(islice(reversed(own.runs), most)) if own is not None else []
    return filter(None, map(state.runs.get, names))


def _newest_run(
    state: State, job: Job, at_ms: int, most: int, results: list[_Found]
) -> Iterator[None]:
    for run in _runs(state, job, most):
        if run.create_time_ms <= at_ms:
            results.append(_Found(_word(run), run.create_time_ms, run))
            return
        yield


def _results(
    state: State, member: Member, span: Span, most: int, results: list[_Found]
) -> Iterator[None]:
    """Appends to `results` the job's state at each nominal time in `span`, oldest first.

    It stops soon after it has found `most` results.
    """
    job, runs = member.job, dict[int, Run]()
    for count, run in enumerate(_runs(state, job, TIMES_MAX), start=1):
        period = run.origin.period
        is_kind = run.origin.inherited if member.follows else run.cause in SCHEDULED_CAUSES
        if is_kind and period and period.from_ms <= span.last_ms and span.first_ms <= period.to_ms:
            other = runs.setdefault(period.nominal_time_ms, run)
            runs[period.nominal_time_ms] = max(other, run, key=_recency)
        if count % (8 * TIMES_PER_STEP) == 0:
            yield
    if member.follows:
        results.extend(_Found(_word(run), ms, run) for ms, run in sorted(runs.items()))
        return
    after_ms, reader = span.first_ms - 1, ResultReader(state, job)
    while len(results) <= most and (
        part := graph.times(state, job, after_ms, span.last_ms, TIMES_PER_STEP)
    ):
        results.extend(filter(None, (_at(state, job, reader, ms, runs.get(ms)) for ms in part)))
        after_ms = part[-1]
        if after_ms <= job.anchor_time_ms:  # Before the job existed, only backfills count.
            later = (ms for ms in runs if after_ms < ms <= job.anchor_time_ms)
            after_ms = min(later, default=job.anchor_time_ms + 1) - 1
        yield


def _recency(run: Run) -> tuple[bool, int]:
    return run.state not in FINAL_STATES, run.end_index


def _at(
    state: State, job: Job, reader: ResultReader, time_ms: int, run: Run | None
) -> _Found | None:
    """The result of one time; None if it predates the job and never ran."""
    kept, result = state.ledger[job.name].range_at(time_ms), reader.at(time_ms)
    if run is None and kept is not None and kept.outcome is Outcome.COALESCED:
        run = state.runs.get(kept.run)
    if run is not None and (run.state is result or kept is None):
        return _Found(_word(run), time_ms, run)
    if result is not None:
        return _Found(result.name.lower(), time_ms)
    if kept is not None and kept.outcome in (Outcome.SKIPPED, Outcome.MISSED):
        word = "excluded" if kept.reason == EXCLUDED else kept.outcome.name.lower()
        return _Found(word, time_ms)
    if kept is None and time_ms <= job.anchor_time_ms:
        return None
    if kept is None and time_ms > job.mark_time_ms:
        return _Found("paused" if job.paused else "not_due", time_ms)
    return _Found("unknown", time_ms)
