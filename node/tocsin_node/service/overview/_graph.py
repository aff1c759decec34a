"""Fills in a dependency graph with each job's state for the period that the caller chose."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice

from tocsin.v1 import overview_pb2 as pb
from tocsin_node.core.model import FINAL_STATES, Job, Run, utc_name
from tocsin_node.core.rules import needs
from tocsin_node.core.store.state import State
from tocsin_node.planning.graph import Graph, Member, Span
from tocsin_node.planning.needs import Judge
from tocsin_node.planning.states import ORDER, JobStates, TimeState, word
from tocsin_node.service._convert import put_time

JOBS_DEFAULT, JOBS_MAX = 100, 500
TIMES_MAX = 2_000  # the limit on nominal times, and on runs, that are examined for one job
ALL_TIMES_MAX = 50_000
TIMES_PER_STEP = 32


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
        results: list[TimeState] = []
        if found.time_ms is None:
            yield from _newest_run(state, job, at_ms, most, results)
        elif member.span is not None:
            yield from _results(state, member, member.span, most, results)
        node.truncated = len(results) > most
        _summarise(node, state, results[:most], sees)
        yield


def _summarise(
    node: pb.GraphNode, state: State, results: list[TimeState], sees: Callable[[str], bool]
) -> None:
    if not results:
        node.state = "no_run"
        return
    worst = min(results, key=lambda each: ORDER.index(each.state))
    counts = Counter(each.state for each in results)
    is_unsure = node.truncated and worst.state in ("succeeded", "excluded")
    node.state = "unknown" if is_unsure else worst.state
    node.count, node.succeeded_count = len(results), counts["succeeded"]
    merged = {
        each.covered_by or f"{node.job}/{utc_name(each.time_ms)}": each.covers
        for each in results
        if each.covers > 1
    }
    node.merged_run_count, node.merged_time_count = len(merged), sum(merged.values())
    put_time(node.from_time, results[0].time_ms)
    put_time(node.to_time, results[-1].time_ms)
    if worst.run is None or (run := state.runs.get(worst.run.name)) is None:
        return
    if worst.state != "succeeded" or len(results) == 1:
        node.run = run.name
    job = state.job(run.job)
    # An explanation names upstream jobs and their results, so the caller must see all of them.
    if job and all(sees(need.job) for need in (*job.template.needs, *run.template.needs)):
        if word(run) == "waiting":
            node.reason = Judge(state).explain(run)
        elif needs.unmet_cause(run):
            node.reason = run.reason


def _runs(state: State, job: Job, most: int) -> Iterator[Run]:
    """A job's newest runs, newest first."""
    own = state.run_indexes.get(job.name)
    names = list(islice(reversed(own.runs), most)) if own is not None else []
    return filter(None, map(state.runs.get, names))


def _newest_run(
    state: State, job: Job, at_ms: int, most: int, results: list[TimeState]
) -> Iterator[None]:
    for run in _runs(state, job, most):
        if run.create_time_ms <= at_ms:
            results.append(TimeState(run.create_time_ms, word(run), run))
            return
        yield


def _results(
    state: State, member: Member, span: Span, most: int, results: list[TimeState]
) -> Iterator[None]:
    """Appends to `results` the job's state at each nominal time in `span`, oldest first.

    It stops soon after it has found `most` results.
    """
    if member.follows:
        yield from _inherited(state, member.job, span, results)
        return
    states = JobStates(state, member.job)
    yield from states.load(*span)
    for count, each in enumerate(islice(states.times(*span), most + 1), start=1):
        results.append(each._replace(run=states.stored_run(each)))
        if count % TIMES_PER_STEP == 0:
            yield


def _inherited(state: State, job: Job, span: Span, results: list[TimeState]) -> Iterator[None]:
    runs = dict[int, Run]()
    for count, run in enumerate(_runs(state, job, TIMES_MAX), start=1):
        period = run.origin.inherited
        if period and period.from_ms <= span.last_ms and span.first_ms <= period.to_ms:
            other = runs.setdefault(period.nominal_time_ms, run)
            runs[period.nominal_time_ms] = max(other, run, key=_recency)
        if count % (8 * TIMES_PER_STEP) == 0:
            yield
    for time_ms, run in sorted(runs.items()):
        covers = run.origin.inherited.count if run.origin.inherited else 0
        results.append(TimeState(time_ms, word(run), run, covers=covers if covers > 1 else 0))


def _recency(run: Run) -> tuple[bool, int]:
    return run.state not in FINAL_STATES, run.end_index
