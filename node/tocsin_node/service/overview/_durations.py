"""Summarises how long the retained runs of one job took."""

from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import islice, pairwise
from operator import attrgetter
from typing import NamedTuple

from tocsin.v1 import overview_pb2 as pb
from tocsin_node.archive.writing import duration_ms
from tocsin_node.core.model import Job, Run, RunState
from tocsin_node.core.store.state import State
from tocsin_node.service._convert import put_time
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.history.runs import Row

RUNS_MAX = 10_000
GROUPS_MAX = 60


class _Sample(NamedTuple):
    duration_ms: int
    end_ms: int
    run: str
    failed: bool


def fill(
    response: pb.GetDurationsResponse,
    state: State,
    job: Job,
    caller: Caller,
    evicted: Sequence[Row] = (),
    *,
    since_ms: int,
) -> Iterator[None]:
    """Fills in a job's run durations, yielding after each run so that the caller can pause."""
    samples = []
    for count, run in enumerate(_newest_finished(state, job)):
        if (end_ms := run.end_time_ms) is None or end_ms < since_ms:
            break
        if count == RUNS_MAX:
            response.truncated = True
            break
        took_ms = duration_ms(run.origin, run.stage)
        if took_ms is not None and not caller.is_hidden(state, run):
            samples.append(_Sample(took_ms, end_ms, run.name, run.state is RunState.FAILED))
        yield
    for row in evicted:
        samples.append(
            _Sample(row.took_ms or 0, row.end_ms, row.name, row.state == RunState.FAILED)
        )
        yield
    if not samples:
        return
    response.truncated |= len(samples) > RUNS_MAX
    samples.reverse()  # so that runs which ended together are oldest first too
    samples = sorted(samples, key=attrgetter("end_ms"))[-RUNS_MAX:]
    groups = min(GROUPS_MAX, len(samples))
    for start, end in pairwise(at * len(samples) // groups for at in range(groups + 1)):
        _fill_group(response.groups.add(), samples[start:end])
        yield
    if succeeded := sorted(each.duration_ms for each in samples if not each.failed):
        fields = {50: response.p50, 90: response.p90, 99: response.p99, 100: response.max}
        for percent, field in fields.items():
            field.FromMilliseconds(_percentile(succeeded, percent))


def _newest_finished(state: State, job: Job) -> Iterator[Run]:
    """Returns an iterator over a job's finished runs, newest first.

    It skips runs that are evicted or retried during the iteration.
    """
    if (own := state.run_indexes.get(job.name)) is None:
        return iter(())
    index = state.index
    lists = [list(islice(reversed(names), RUNS_MAX + 1)) for names in (own.done, own.failed)]
    runs = (filter(None, map(state.runs.get, names)) for names in lists)
    unchanged = ((run for run in each if 0 < run.end_index <= index) for each in runs)
    return merge(*unchanged, key=lambda run: -run.end_index)


def _fill_group(group: pb.GetDurationsResponse.Group, samples: Sequence[_Sample]) -> None:
    longest = max(samples)
    put_time(group.from_time, samples[0].end_ms)
    put_time(group.to_time, samples[-1].end_ms)
    group.run_count, group.failed_count = len(samples), sum(each.failed for each in samples)
    group.p50.FromMilliseconds(_percentile(sorted(each.duration_ms for each in samples), 50))
    group.max.FromMilliseconds(longest.duration_ms)
    group.longest_run = longest.run


def _percentile(ordered: Sequence[int], percent: int) -> int:
    return ordered[(len(ordered) * percent - 1) // 100]
