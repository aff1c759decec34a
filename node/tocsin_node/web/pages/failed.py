"""What a job's page offers to retry: the times that block other jobs, or its last failure."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import Any

from tocsin import _older_messages
from tocsin.errors import NotFound
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.web.pages.cluster import list_stalls
from tocsin_node.web.pages.view import View


@dataclass(frozen=True, slots=True)
class Retry:
    """A button that calls the API."""

    label: str
    rpc: str
    body: dict[str, Any]
    question: str


@dataclass(frozen=True, slots=True)
class Failed:
    run: run_pb2.Run | None  # the last finished run, if it failed
    blocking: list[job_pb2.ListStallsResponse.Group]  # the jobs that wait for a repair of this one
    retry: Retry | None


async def find(view: View, job: job_pb2.Job, *, has_dependants: bool) -> Failed:
    run = None
    if job.last_run_state == run_pb2.RUN_STATE_FAILED:
        with contextlib.suppress(NotFound):  # It was evicted meanwhile.
            run = (await view.get(run_pb2.GetRunRequest(name=job.last_run))).run
    blocking, times, has_failed = [], list[str](), False
    for group in await list_stalls(view) if has_dependants else ():
        if group.stall.subject == job.name and (period := _period(group.stall)):
            blocking.append(group)
            times += period[:2]
            has_failed |= period[2]
    if run is not None and not times and run.HasField("covers_from_time") and not run.upstream:
        times = [run.covers_from_time.ToJsonString(), run.covers_to_time.ToJsonString()]
        has_failed = True
    if times and job.schedules:
        return Failed(run, blocking, _repair(job.name, min(times), max(times), has_failed))
    return Failed(run, blocking, None if run is None else _retry(run))


def _period(stall: job_pb2.Stall) -> tuple[str, str, bool] | None:
    """The first and last time to repair, and whether the first one failed."""
    if not stall.HasField("repair_from_time"):
        return _older_messages.stall_repair(stall.fix, stall.message)
    first, last = stall.repair_from_time, stall.repair_to_time
    return first.ToJsonString(), last.ToJsonString(), stall.repairs_failure


def _repair(job: str, first: str, last: str, has_failed: bool) -> Retry:
    verb = "Repair the failed" if has_failed else "Repair the missing"
    period = f"for {first}" if first == last else f"for what it lacks from {first} to {last}"
    return Retry(
        f"{verb} {'time' if first == last else 'times'}",
        "JobService/RepairJob",
        {"name": job, "fromTime": first, "toTime": last},
        f"Run {job} {period}, with its current definition? This also repairs the jobs above and "
        "below it for that period.",
    )


def _retry(run: run_pb2.Run) -> Retry:
    return Retry(
        "Retry the failed run",
        "RunService/RetryRuns",
        {"names": [run.name], "currentDefinition": run.outdated},
        f"Retry {run.name} with the job's current definition?",
    )
