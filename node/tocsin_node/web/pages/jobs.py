"""The list of jobs, one job, and its backfill form."""

import asyncio
import contextlib
import re
from datetime import timedelta
from typing import Any

from google.protobuf.json_format import MessageToDict
from starlette.responses import Response

from tocsin._convert.params import from_param
from tocsin._specs.job_params import describe
from tocsin._transport.retry import new_request_id
from tocsin.errors import FailedPrecondition, InvalidArgument, NotFound
from tocsin.v1 import job_pb2, overview_pb2, run_pb2
from tocsin_node.core.model import namespace_of
from tocsin_node.web.pages import (
    event_words,
    excluded_days,
    history,
    job_days,
    problems,
    trigger,
    undone,
)
from tocsin_node.web.pages.definition import definition_of
from tocsin_node.web.pages.view import View

TIMELINE_SIZE = 120
RUNS_SHOWN = 8
# The choices of the duration chart, by the value of `durations` in the query.
PERIODS = {
    "1h": ("1 hour", timedelta(hours=1)),
    "24h": ("24 hours", timedelta(days=1)),
    "7d": ("7 days", timedelta(days=7)),
    "": ("All kept", None),
}

# The filter of each value of `show` in the query.
_SHOWN = {kind: f"problem={kind}" for kind in ("undone", "blocked", "overdue")}
_SHOWN |= {flag: f"{flag}=true" for flag in ("paused", "dead_letters", "finished")}
_FILTER_TERM = re.compile(r'(?<!\S)[^\s=]+=(?:"[^"]*"|\S*)')


async def search(view: View) -> Response:
    text, show = view.query("q"), view.query("show")
    terms = _FILTER_TERM.findall(text) + ([_SHOWN[show]] if show in _SHOWN else [])
    request = overview_pb2.SearchJobsRequest(
        parent=view.query("namespace"),
        query=_FILTER_TERM.sub("", text),
        filter=" ".join(terms),
        page_token=view.query("page"),
    )
    try:
        needs_leader = _SHOWN["blocked"] in terms
        found = await (view.get if needs_leader else view.scan)(request)
        if not needs_leader and found.matches:
            groups = (await problems.read(view, request.parent)).groups
            if any(
                group.problem.cause in ("no_worker", "no_sender", "stranded") for group in groups
            ):
                found = await view.get(request)  # Only the leader knows the workers.
        return await view.render(
            "jobs",
            found=found,
            problem="",
            only_namespace=_only_namespace(view, found),
        )
    except InvalidArgument as error:
        return await view.render(
            "jobs", found=overview_pb2.SearchJobsResponse(), problem=error, only_namespace=""
        )


def _only_namespace(view: View, found: overview_pb2.SearchJobsResponse) -> str:
    """The namespace that was chosen, or that has all the listed jobs. Otherwise ""."""
    listed = {namespace_of(match.job.name) for match in found.matches}
    return view.query("namespace") or (listed.pop() if len(listed) == 1 else "")


async def job(view: View) -> Response:
    name = view.name
    times = overview_pb2.GetTimelineRequest(name=name, page_size=TIMELINE_SIZE)
    if before := view.instant("before"):
        times.before_time.FromDatetime(before)
    try:
        found = await view.get(job_pb2.GetJobRequest(name=name, with_subscribers=True))
    except NotFound:
        if (changes := await history.recent(view)) is None:
            raise
        return await view.render("history", 404, changes=changes, is_deleted=True)
    # These are small, and a follower may not have a job that was just created.
    timeline, runs, preview, explanations, grid, listing = await asyncio.gather(
        view.get(times),
        _recent_runs(view, found.job),
        _preview(view, found.job),
        _explain(view),
        _grid(view, found.job),
        undone.read(view, name),
    )
    filling, timers, durations, changes, trouble, excluded = await asyncio.gather(
        view.get(job_pb2.GetBackfillRequest(name=name)),
        _timers(view, found.job),
        _durations(view),
        history.recent(view),
        problems.of_job(view, found, listing),
        excluded_days.of_job(view, found.job),
    )
    return await view.render(
        "job",
        job=found.job,
        subscribers=_subscribers(found),
        has_central_paging=found.subscribers.central_paging,
        single_host=found.single_host,
        dismissals=found.dismissals,
        dismissed_keys=found.dismissed_keys,
        excluded=excluded,
        dependants=found.dependants,
        definition=definition_of(found.job, view.settings.config),
        timeline=timeline,
        runs=runs.runs,
        run_list=runs,
        timers=timers,
        changes=changes,
        backfill=filling.backfill,
        trigger_warns=trigger.has_warnings(found.job, listing.has_any, [*timers, *runs.runs]),
        has_input=trigger.has_input(view, found.job, [*timers, *runs.runs]),
        params=[describe(from_param(each)) for each in found.job.params],
        preview=preview,
        explanations=explanations,
        grid=grid,
        durations=durations,
        periods={key: label for key, (label, _) in PERIODS.items()},
        trouble=trouble,
    )


async def backfill(view: View) -> Response:
    view.require("operator", view.name)
    request = job_pb2.BackfillJobRequest(
        name=view.name,
        again=bool(view.query("again")),
        downstream=bool(view.query("downstream")),
        validate_only=True,
        request_id=new_request_id(),
    )
    start, plan, problem = view.now - timedelta(days=1), job_pb2.Backfill(), None
    found = await view.get(job_pb2.GetJobRequest(name=view.name))
    await job_days.use_zone_of(view, view.name)
    try:
        start = view.instant("from") or start
        request.from_time.FromDatetime(start.replace(microsecond=0))
        request.to_time.FromDatetime(view.instant("to") or view.now)
        plan = (await view.call(request)).backfill
    except (InvalidArgument, FailedPrecondition) as error:
        problem = error
    request.validate_only = False
    body = MessageToDict(request)
    return await view.render(
        "backfill", start=start, plan=plan, dependants=found.dependants, problem=problem, body=body
    )


async def _preview(view: View, job: job_pb2.Job) -> Any:
    if view.stale or not job.schedules:
        return None
    try:
        return await view.call(job_pb2.PreviewFireTimesRequest(name=job.name, count=3))
    except InvalidArgument:
        return None  # The job's problem says why it cannot be planned.


def _subscribers(found: job_pb2.GetJobResponse) -> list[tuple[Any, str]] | None:
    """Each subscription with its events in words. None for a subscription."""
    if found.job.HasField("notify"):
        return None
    return [
        (each, event_words.listed(map(_event_name, each.events)))
        for each in found.subscribers.subscriptions
    ]


def _event_name(kind: run_pb2.EventKind.ValueType) -> str:
    return run_pb2.EventKind.Name(kind).removeprefix("EVENT_KIND_").lower()


async def _recent_runs(view: View, job: job_pb2.Job) -> Any:
    """Timers have a list of their own, and would crowd out the runs that have started."""
    request = run_pb2.ListRunsRequest(
        parent=job.name, page_size=RUNS_SHOWN, with_archived=True, with_small_payloads=True
    )
    if job.deferred_run_count:
        request.filter = "started=true"
    return await view.get(request)


async def _timers(view: View, job: job_pb2.Job) -> Any:
    if job.deferred_run_count:
        request = run_pb2.ListRunsRequest(
            parent=job.name, filter="sort=due", page_size=RUNS_SHOWN, with_small_payloads=True
        )
        return (await view.get(request)).runs
    return []


async def _grid(view: View, job: job_pb2.Job) -> Any:
    if not job.HasField("parts") and not job.HasField("each_host"):
        return overview_pb2.GetChildGridResponse()
    return await view.get(overview_pb2.GetChildGridRequest(name=job.name, with_archived=True))


async def _durations(view: View) -> Any:
    if (choice := PERIODS.get(view.query("durations"))) is None:
        raise InvalidArgument(f"durations: expected one of {', '.join(filter(None, PERIODS))}")
    request = overview_pb2.GetDurationsRequest(name=view.name, with_archived=True)
    if (period := choice[1]) is not None:
        request.period.FromTimedelta(period)
    try:
        return await view.scan(request)
    except NotFound:  # A follower may lack a new job.
        return overview_pb2.GetDurationsResponse()


async def _explain(view: View) -> Any:
    if (time := view.instant("at")) is None:
        return []
    request = job_pb2.ExplainOccurrenceRequest(name=view.name)
    request.time.FromDatetime(time)
    explanations = (await view.get(request)).explanations
    for each in explanations:
        if each.run and each.run_evicted:
            with contextlib.suppress(NotFound):
                await view.get(run_pb2.GetRunRequest(name=each.run, with_archived=True))
                each.run_evicted = False  # so that the page links to it
    return explanations
