"""The dialog behind every button: it shows a fresh plan, and Confirm does only what it showed.

A page may be hours old, so a button carries no text. It names a request, and a planner reads what
that request would do now. Confirm sends back the digest of the plan that was shown. The request is
planned again, and is carried out only if the digest is the same. Otherwise the dialog shows the
new plan.

That leaves a moment between the comparison and the call. Where work could be lost or repeated in
it, the planner also puts a condition in the request, which the leader checks: the digest of a
repair or dismissal, or the version of what is deleted.

The browser chooses one request id, and keeps it until it knows the outcome.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from typing import Any

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from tocsin.errors import ApiError, FailedPrecondition, NotFound
from tocsin_node.web import sessions
from tocsin_node.web.errors import status_of
from tocsin_node.web.pages.dialogs import asking, jobs, others, runs, undone
from tocsin_node.web.pages.dialogs.asking import Asked
from tocsin_node.web.pages.dialogs.plans import Outcome, Plan
from tocsin_node.web.pages.rendering import TEMPLATES
from tocsin_node.web.pages.view import View

FAILURES_NAMED = 3

_PLANNERS: dict[str, Callable[[View, Asked], Awaitable[Plan]]] = {
    "AccessService/RevokeToken": others.revoke_token,
    "CalendarService/DeleteCalendar": others.delete_calendar,
    "JobService/BackfillJob": jobs.backfill,
    "JobService/CancelBackfill": jobs.stop_backfill,
    "JobService/DeleteJob": jobs.delete,
    "JobService/DismissFailures": undone.dismiss,
    "JobService/PauseJob": jobs.pause,
    "JobService/RepairUndone": undone.repair,
    "JobService/ResumeJob": jobs.resume,
    "JobService/TriggerJob": jobs.trigger,
    "QueueService/PauseQueue": others.pause_queue,
    "QueueService/ResumeQueue": others.resume_queue,
    "RunService/CancelRuns": runs.cancel,
    "RunService/RescheduleRun": runs.reschedule,
    "RunService/RetryRuns": runs.retry,
    "WorkerService/DrainWorker": others.drain_worker,
}

# The leader's reasons for a request whose condition no longer holds.
_CHANGED = ("PLAN_CHANGED", "ETAG_MISMATCH", "JOB_HAS_ACTIVE_RUNS", "CALENDAR_IN_USE")
_DONE_EARLIER = Outcome("An earlier try had already done this, with the choices of that try.")


async def respond(request: Request) -> Response:
    """Returns a plan as HTML, or once that is carried out, its outcome as JSON."""
    view = View(request)
    await view.identify()  # before any parsing
    asked = await asking.read(view, _PLANNERS.keys())
    plan = await _planned(view, asked)
    shown = await view.compute(_rendered, view, plan)
    if asked.is_confirmed:
        is_agreed = asked.accepts_changes or asked.digest == shown["digest"]
    else:
        is_agreed = asked.is_first and not plan.asks
    if is_agreed and plan.calls:
        try:
            return JSONResponse((await _carry_out(view, asked, plan))._asdict())
        except ApiError as error:
            if error.reason == "REQUEST_ID_REUSED":
                return JSONResponse(_DONE_EARLIER._asdict())
            if error.reason not in _CHANGED:
                raise
        plan = await _planned(view, asked)
        shown = await view.compute(_rendered, view, plan)
    return await view.render("dialogs/_frame", plan=plan, **shown)


async def _planned(view: View, asked: Asked) -> Plan:
    try:
        return await _PLANNERS[asked.rpc](view, asked)
    except (NotFound, FailedPrecondition) as error:
        return Plan("impossible", {"problem": error.message}, calls={})


def _rendered(view: View, plan: Plan) -> dict[str, Any]:
    """The plan's question and options, and the digest of what it promises."""
    template = TEMPLATES.get_template(f"dialogs/{plan.template}.html")
    module = template.make_module({"view": view, **plan.values})
    promise = repr((plan.condition or str(module), plan.version, list(plan.calls)))
    return {
        "question": module,
        "options": module.options() if hasattr(module, "options") else "",
        "digest": hashlib.sha256(promise.encode()).hexdigest(),
    }


async def _carry_out(view: View, asked: Asked, plan: Plan) -> Outcome:
    """Makes the plan's calls. A selection reports the rows that were refused, and goes on."""
    calls = (_call(view, asked, name, request) for name, request in plan.calls.items())
    answers = await asyncio.gather(*calls, return_exceptions=True)
    refused = {}
    for name, answer in zip(plan.calls, answers, strict=True):
        if not isinstance(answer, BaseException):
            continue
        if not (asked.selected and _is_final(answer)):
            raise answer
        refused[name] = str(answer)
    if refused:
        lines = [f"{name}: {why}" for name, why in refused.items()][:FAILURES_NAMED]
        heading = f"This failed for {len(refused)} of {len(answers)}, which are still selected:"
        return Outcome("\n".join([heading, *lines]), "failed", refused=list(refused))
    return plan.done(answers) if callable(plan.done) else plan.done


async def _call(view: View, asked: Asked, name: str, request: Any) -> Any:
    if hasattr(request, "request_id"):
        request.request_id = asked.request_id_of(name)
    answer = await sessions.call(view.request, request)
    for item in (*getattr(answer, "results", ()), *getattr(answer, "downstream", ())):
        if item.status.code:
            raise FailedPrecondition(item.status.message)
    return answer


def _is_final(error: BaseException) -> bool:
    """Whether a call was refused, so that it has changed nothing and need not be repeated."""
    return isinstance(error, ApiError) and status_of(error) in (400, 403, 404, 409)
