"""The failure that makes a job failing, the jobs that it blocks, and its page's main button."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

from tocsin.errors import NotFound
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.web.pages import undone, undone_buttons
from tocsin_node.web.pages.cluster import list_stalls
from tocsin_node.web.pages.undone_buttons import REPAIR, Button
from tocsin_node.web.pages.view import View

Blocking = list[job_pb2.ListStallsResponse.Group]


@dataclass(frozen=True, slots=True)
class Failed:
    is_failing: bool
    run: run_pb2.Run | None  # the run that makes the job failing, if it is still kept
    blocking: Blocking  # the jobs that wait for a repair of this one
    listed_upstream: set[str]  # the jobs that block this one, and have undone work
    main_button: Button | None


async def find(view: View, found: job_pb2.GetJobResponse, listing: undone.Listing) -> Failed:
    job = found.job
    run = None
    if name := found.failures.failing_run:
        with contextlib.suppress(NotFound):  # It was evicted meanwhile.
            run = (await view.get(run_pb2.GetRunRequest(name=name))).run
    groups = await list_stalls(view) if found.dependants else []
    blocking = [each for each in groups if each.stall.subject == job.name and _period(each.stall)]
    if listing.loud:
        button: Button | None = Button("Repair", REPAIR, {"parent": job.name})
    else:
        button = _unlisted_repair(job, run, blocking)
    return Failed(bool(name), run, blocking, await _listed_upstream(view, job), button)


def _period(stall: job_pb2.Stall) -> tuple[str, str, bool] | None:
    """The first and last time to repair, and whether the first one failed."""
    if not stall.HasField("repair_from_time"):
        return None
    first, last = stall.repair_from_time, stall.repair_to_time
    return first.ToJsonString(), last.ToJsonString(), stall.repairs_failure


def _unlisted_repair(
    job: job_pb2.Job, run: run_pb2.Run | None, blocking: Blocking
) -> Button | None:
    """For a failure or missing time that is from before the upgrade, or was dismissed."""
    periods = [period for group in blocking if (period := _period(group.stall))]
    if periods and job.schedules:
        if any(undone_buttons.needs_plan(group.stall.fix) for group in blocking):
            return None
        first = min(each for each, _, _ in periods)
        last = max(each for _, each, _ in periods)
        kind = "failed" if any(has_failed for _, _, has_failed in periods) else "missing"
        label = f"Repair the {kind} time" + "s" * (first != last)
        return undone_buttons.repair_period(label, job.name, first, last)
    if run is None or run.superseded or run.key_cancelled:
        return None
    return undone_buttons.retry("Retry the failed run", run.name)


async def _listed_upstream(view: View, job: job_pb2.Job) -> set[str]:
    upstream = {
        stall.subject
        for stall in job.stalls
        if stall.kind == "upstream_failed" or stall.HasField("repair_from_time")
    }
    return {name for name in upstream if await undone.has_any(view, name, skip_quiet=True)}
