"""Fills in a dependency graph with each job's state for the period that the caller chose."""

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice

from tocsin.v1 import overview_pb2 as pb
from tocsin_node.core.model import Job, JobSpec, Run, utc_name
from tocsin_node.core.rules.pipelines import needs
from tocsin_node.core.store.state import State
from tocsin_node.planning.blocked_jobs import WAITING_MAX, after_jobs
from tocsin_node.planning.causes import Causes
from tocsin_node.planning.graph import Graph, Member, Span
from tocsin_node.planning.states import END_MS, JobStates
from tocsin_node.planning.timeline import ORDER, TimeState, word
from tocsin_node.service._convert import put_time

JOBS_DEFAULT, JOBS_MAX = 100, 500
TIMES_MAX = 2_000  # most scheduled times, and most runs, examined for one job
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
    causes, nodes = Causes(state), dict[str, pb.GraphNode]()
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
        _summarise(node, causes, results[:most], sees)
        nodes[job.name] = node
        if node.state == "waiting":
            yield from _mark_blocked(node, causes, results, sees)
        elif node.state == "no_run" and member.follows:
            _inherit_blockage(node, spec, nodes)
        elif node.state == "failed" and (run := state.runs.get(node.run)) is not None:
            root = causes.of_run(run, sees)
            node.blocked_by = root.run if root is not None and root.is_named else ""
        yield


def _mark_blocked(
    node: pb.GraphNode, causes: Causes, results: list[TimeState], sees: Callable[[str], bool]
) -> Iterator[None]:
    for each in islice((each for each in results if each.state == "waiting"), WAITING_MAX):
        run = causes.state.runs.get(each.run.name) if each.run is not None else None
        if run is not None and (blockage := causes.of_run(run, sees)) is not None:
            node.blocked, node.run = True, run.name
            node.blocked_by = blockage.run if blockage.is_named else ""
            node.reason = node.reason and _reason(causes, run, sees)
            return
        yield


def _inherit_blockage(node: pb.GraphNode, spec: JobSpec, nodes: dict[str, pb.GraphNode]) -> None:
    """Marks a job that has no run because a job that it runs after is blocked or has failed."""
    for name, needs_success in after_jobs(spec).items():
        above = nodes.get(name)
        if above is not None and (above.blocked or (needs_success and above.state == "failed")):
            node.blocked = True
            node.blocked_by = above.blocked_by or ("" if above.blocked else above.run)
            return


def _summarise(
    node: pb.GraphNode, causes: Causes, results: list[TimeState], sees: Callable[[str], bool]
) -> None:
    if not results:
        node.state = "no_run"
        return
    state = causes.state
    # Leave times that a calendar excludes out of the counts, because no job waits for them. The
    # counts in a waiting run's explanation leave them out too.
    results = [each for each in results if each.state != "excluded"] or results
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
    # The reason names upstream jobs and their results, so show it only to a caller that may see all
    # of those jobs.
    if job and all(sees(need.job) for need in (*job.template.needs, *run.template.needs)):
        if word(run) == "waiting":
            node.reason = _reason(causes, run, sees)
        elif needs.unmet_cause(run):
            node.reason = run.reason


def _reason(causes: Causes, run: Run, sees: Callable[[str], bool]) -> str:
    blockage = causes.of_run(run, sees)
    return causes.explain(run, sees) if blockage is None or blockage.is_named else ""


def _runs(state: State, job: Job, most: int) -> Iterator[Run]:
    """A job's newest runs, newest first."""
    own = state.run_indexes.get(job.name)
    names = list(islice(reversed(own.runs), most)) if own is not None else []
    return filter(None, map(state.runs.get, names))


def _newest_run(
    state: State, job: Job, at_ms: int, most: int, results: list[TimeState]
) -> Iterator[None]:
    for run in _runs(state, job, most):
        if run.create_time_ms <= at_ms and not run.origin.only:
            results.append(TimeState(run.create_time_ms, word(run), run))
            return
        yield


def _results(
    state: State, member: Member, span: Span, most: int, results: list[TimeState]
) -> Iterator[None]:
    """Appends to `results` the job's state at each nominal time in `span`, oldest first.

    It stops soon after it has found `most` results.
    """
    states = JobStates(state, member.job)
    yield from states.load(*span, only_inherited=member.follows)
    yield from states.mark_out_of_date(*span)
    # An inherited time can lie outside the span, if its run's period reaches into it.
    times = states.times(0, END_MS) if member.follows else states.times(*span)
    for count, each in enumerate(islice(times, most + 1), start=1):
        results.append(each._replace(run=states.stored_run(each)))
        if count % TIMES_PER_STEP == 0:
            yield
