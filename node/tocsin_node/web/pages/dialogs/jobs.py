"""The plans of the buttons that change a job, or each selected one."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from tocsin._convert.job import from_job
from tocsin._convert.reader import read
from tocsin._specs.losses import without_count
from tocsin.errors import ApiError, DeadlineExceeded, Unavailable
from tocsin.types import Losses
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.web.pages import job_days
from tocsin_node.web.pages import trigger as triggering
from tocsin_node.web.pages.dialogs.asking import Asked
from tocsin_node.web.pages.dialogs.plans import (
    PAUSE_HOURS,
    Outcome,
    Plan,
    page_of,
    pause_fields,
    subject,
)
from tocsin_node.web.pages.view import View

DEPENDANTS_NAMED = 5
RUNNING_COUNTED = 100


async def trigger(view: View, asked: Asked) -> Plan:
    jobs = await _jobs(view, asked)
    found = await asyncio.gather(*(triggering.warnings(view, job, asked.request) for job in jobs))
    warnings = [warning for of_job in found for warning in of_job]
    held = [job.name for job in jobs if job.holds_triggers and not asked.request.ignore_pause]
    ignores_pause = asked.request.ignore_pause or "ignorePause" in asked.options
    named = subject(asked, [job.name for job in jobs], "job")

    def done(answers: Sequence[Any]) -> Outcome:
        if not asked.selected:
            return Outcome(page=page_of(answers[0].run))
        repeats = (each.run.name for each in answers if each.run.repeated)
        lines = (f"An earlier try had already created {name}" for name in repeats)
        return Outcome("\n".join([f"Triggered {named}", *lines]))

    values = {
        "subject": named,
        "selected": asked.selected,
        "warnings": warnings,
        "held": held,
        "ignores_pause": ignores_pause,
    }
    calls = {job.name: asked.copy(name=job.name, ignore_pause=ignores_pause) for job in jobs}
    return Plan("trigger", values, calls, done, asks=bool(warnings or held or asked.selected))


async def pause(view: View, asked: Asked) -> Plan:
    jobs = await _jobs(view, asked)
    holds = "scheduleOnly" not in asked.options
    named = subject(asked, [job.name for job in jobs], "job")
    values = {
        "subject": named,
        "selected": asked.selected,
        "holds": holds,
        "paused": [job for job in jobs if job.paused],
        "hours": PAUSE_HOURS,
    }
    fields = pause_fields(view, asked)
    calls = {job.name: asked.copy(name=job.name, hold=holds, **fields) for job in jobs}
    return Plan("pause", values, calls, Outcome(f"Paused {named}"))


async def resume(view: View, asked: Asked) -> Plan:
    jobs = await _jobs(view, asked)
    paused = [job for job in jobs if job.paused]
    skips = "skip" in asked.options
    named = subject(asked, [job.name for job in paused or jobs], "job")
    values = {"subject": named, "selected": asked.selected, "paused": paused, "skips": skips}
    calls = {job.name: asked.copy(name=job.name, skip=skips) for job in paused}
    version = max(job.etag for job in jobs)
    return Plan("resume", values, calls, Outcome(f"Resumed {named}"), version=version)


async def delete(view: View, asked: Asked) -> Plan:
    name = asked.request.name
    view.require("editor", name)
    found = await view.call(job_pb2.GetJobRequest(name=name))
    job, erases = found.job, "erase" in asked.options
    running = run_pb2.ListRunsRequest(parent=name, filter="state=LEASED", page_size=RUNNING_COUNTED)
    named = found.dependants[:DEPENDANTS_NAMED]
    needing = [each for each in named if await _needs(view, each, name)]
    values = {
        "job": job,
        "erases": erases,
        "lost": await _losses(view, job),
        "running": await view.call(running),
        "needing": needing,
        "following": [each for each in named if each not in needing],
        "more_count": len(found.dependants) - len(named),
    }
    # If the plan cancels no run, the leader refuses the request once there is one.
    request = asked.copy(
        etag=job.etag,
        cancel_active_runs=job.active_run_count > 0 or asked.accepts_changes,
        keep_archived_runs=not erases,
    )
    done = Outcome(f"Deleted {name}", page="/subscriptions" if job.HasField("notify") else "/jobs")
    return Plan("delete_job", values, {name: request}, done, version=job.etag)


async def backfill(view: View, asked: Asked) -> Plan:
    name = asked.request.name
    await job_days.use_zone_of(view, name)
    dry_run = asked.copy(validate_only=True, request_id=asked.request_id)
    found = (await view.call(dry_run)).backfill
    is_needed = found.total_count and not found.repeated
    calls = {name: asked.copy(validate_only=False)} if is_needed else {}
    done = Outcome(f"Backfilling {name}", page=f"/jobs/{name}")
    return Plan("backfill", {"name": name, "backfill": found}, calls, done)


async def stop_backfill(view: View, asked: Asked) -> Plan:
    name = asked.request.name
    found = (await view.call(job_pb2.GetBackfillRequest(name=name))).backfill
    values = {"name": name, "backfill": found}
    calls = {name: asked.request}
    return Plan("stop_backfill", values, calls, Outcome("Backfill stopped"), version=found.id)


async def _jobs(view: View, asked: Asked) -> list[job_pb2.Job]:
    names = asked.selected or [asked.request.name]
    for name in names:
        view.require("operator", name)
    found = await asyncio.gather(*(view.call(job_pb2.GetJobRequest(name=each)) for each in names))
    return [each.job for each in found]


async def _losses(view: View, job: job_pb2.Job) -> Losses:
    namespace, _, own = job.name.partition("/")
    request = job_pb2.CountLossesRequest(
        parent=namespace, relative_names=[own], keep_archived_runs=True
    )
    try:
        found = await view.call(request)
    except Unavailable, DeadlineExceeded:
        raise
    except ApiError:
        return without_count(from_job(job))
    return read(Losses, found.losses[0])


async def _needs(view: View, dependant: str, name: str) -> bool:
    with suppress(ApiError):
        found = await view.call(job_pb2.GetJobRequest(name=dependant))
        return any(need.job == name for need in found.job.needs)
    return False
