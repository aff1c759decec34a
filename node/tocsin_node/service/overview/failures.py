"""Counts a job's failed work that was neither run again nor dismissed."""

from __future__ import annotations

from bisect import bisect_left
from heapq import nlargest

from google.protobuf.timestamp_pb2 import Timestamp

from tocsin.v1 import job_pb2
from tocsin_node.core.model import Extra, Job, RunState
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service._convert import put_time
from tocsin_node.service.access.caller import Caller, Role
from tocsin_node.service.overview._runs import failure_since_success

EXAMPLES = 20


async def of_job(state: State, job: Job, caller: Caller, pace: TimeSlice) -> job_pb2.Failures:
    found = job_pb2.Failures()
    if failing := failure_since_success(state, job.name, caller):
        found.failing_run = failing.name
    _put_times(found, state, job, caller)
    has_times, from_ms = unrepaired.has_times(job), state.runs_dismissed_until_ms(job.name)
    newest, names = list[tuple[int, int, str]](), state.failed.get(job.name, ())
    async for part in pace.parts([*names, *state.extras.undone_of(job.name)]):
        ends = [
            (end_ms, run.create_index, run.name)
            for run in filter(None, map(state.runs.get, part))
            if run.state is RunState.FAILED and (end_ms := run.end_time_ms or 0) >= from_ms
            if not (has_times and run.origin.period) and not caller.is_hidden(state, run)
            if not run.origin.is_obsolete(False) and run.stage.extra is not Extra.AGED_INPUT
        ]
        found.run_count += len(ends)
        newest = nlargest(EXAMPLES, newest + ends)
    if newest:
        found.runs.extend(name for *_, name in newest)
        put_time(found.last_end_time, newest[0][0])
        (first := Timestamp()).FromMilliseconds(from_ms)
        period = f"ended>={first.ToJsonString()} ended<={found.last_end_time.ToJsonString()}"
        found.filter = f"state=FAILED {period}" + " nominal=false" * has_times
    return found


def _put_times(found: job_pb2.Failures, state: State, job: Job, caller: Caller) -> None:
    def is_visible(time_ms: int) -> bool:
        return caller.has(Role.ADMIN) or not state.access.is_earlier(job.name, time_ms)

    listed = unrepaired.listed(state, job)
    parts = [part[bisect_left(part, True, key=is_visible) :] for part in listed]
    found.time_count = sum(map(len, parts))
    put_time(found.first_time, min((part[0] for part in parts if part), default=None))
    for time_ms in nlargest(EXAMPLES, (each for part in parts for each in part[-EXAMPLES:])):
        put_time(found.recent_time.add(), time_ms)
