"""The editor of jobs and subscriptions, with its schedule preview and the review before saving."""

import hashlib
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from google.protobuf.json_format import MessageToDict
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from tocsin._convert.job import from_job, to_job
from tocsin._deploy.owners import edit_warnings
from tocsin._deploy.past import long_past_warning, past_times
from tocsin._job_masking import masked_versions
from tocsin._specs.job_documents import Document, full_name
from tocsin._specs.job_words import document_of, dumped, name_for_defaults
from tocsin._specs.line_diff import changed_lines
from tocsin._transport.retry import new_request_id
from tocsin.errors import (
    ApiError,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    Unavailable,
)
from tocsin.types import Job
from tocsin.v1 import job_pb2, worker_pb2
from tocsin_node.core.model import namespace_of
from tocsin_node.web.pages import form_choices, job_form, subscription_form
from tocsin_node.web.pages.cluster import list_workers
from tocsin_node.web.pages.form_fields import Draft, Form, Invalid, Problem, rows_of
from tocsin_node.web.pages.form_problems import STAND_INS, checked, of_refusal
from tocsin_node.web.pages.form_requests import read_form, refusal
from tocsin_node.web.pages.view import View

QUEUES_NAMED = 5

_PREVIEWED = (
    *("job", "when", "cron", "every", "at", "fixed_delay", "tz"),
    *("exclude", "on_excluded", "what", "more"),
)


class Proposal(NamedTuple):
    job: job_pb2.Job  # as the form has it
    validated: job_pb2.Job  # with the cluster's defaults and warnings
    stored: job_pb2.Job | None
    warnings: list[str]


async def new(view: View) -> Response:
    view.require("editor")
    namespace = form_choices.first_namespace(view)
    queues = await form_choices.queues_of(view, namespace, is_subscription=False)
    document = {"job": f"{namespace}/", "cron": "0 9 * * *", "tz": str(view.zone)}
    form = job_form.form_of(document | {"queue": queues.default})
    form["what"] = "command"
    return await _page(view, "editor", form)


async def new_subscription(view: View) -> Response:
    view.require("editor")
    namespace = form_choices.first_namespace(view)
    queues = await form_choices.queues_of(view, namespace, is_subscription=True)
    return await _page(
        view, "subscription_editor", subscription_form.new_form(namespace, queues.default)
    )


async def edit(view: View) -> Response:
    view.require("editor", view.name)
    found = await view.get(job_pb2.GetJobRequest(name=view.name))
    document, job = await _document(view, found.job), from_job(found.job)
    if job.notify is None:
        template, form = "editor", job_form.form_of(document)
    else:
        template, form = "subscription_editor", subscription_form.form_of(document, job)
    return await _page(
        view,
        template,
        form,
        etag=job.etag,
        stored_digest=_digest(found.job),
        warnings=edit_warnings(job, job),
    )


def _digest(job: job_pb2.Job) -> str:
    """Identifies a definition. The etag does not, because a pause or a resume also changes it."""
    definition = to_job(from_job(job))
    definition.ClearField("etag")
    return hashlib.sha256(definition.SerializeToString(deterministic=True)).hexdigest()


async def _page(view: View, template: str, form: Form, **stored: Any) -> Response:
    return await view.render(
        template,
        form=form,
        rows=partial(rows_of, form),
        events=subscription_form.EVENTS,
        alarms=subscription_form.ALARMS,
        **{"etag": 0, "stored_digest": "", "warnings": []} | stored,
    )


async def choices(request: Request) -> Response:
    """The queues, jobs and calendars to offer for the namespace in the form's name."""
    view = View(request)
    form = await read_form(view, "job")
    view.require("editor")
    namespace, queues = _namespace(form), await _queues(view, form)
    return JSONResponse(
        {
            "namespace": namespace,
            "jobs": await form_choices.jobs_of(view, namespace),
            "calendars": await form_choices.calendars_of(view, namespace),
            **queues._asdict(),
        }
    )


async def _queues(view: View, form: Form) -> form_choices.Queues:
    if form.get("watch") == "notify_all_namespaces":
        return form_choices.Queues(None, form_choices.ADMIN_QUEUE)
    return await form_choices.queues_of(view, _namespace(form), is_subscription="to" in form)


def _namespace(form: Form) -> str:
    return namespace_of(full_name(form.get("job", "").strip()))


async def preview(request: Request) -> Response:
    view = View(request)
    form = await read_form(view, "job")
    # The schedule can be previewed before the rest is filled in.
    shown = {key: STAND_INS[key] for key in ("command", "handler", "url")}
    shown |= {key: form.get(key, "") for key in _PREVIEWED}
    namespace, is_stored = _namespace(form), form.get("etag", "0") != "0"
    if not is_stored:
        shown["job"] = f"{namespace}/new"
    try:
        _, document, job, _ = await view.compute(_read, shown)
        if job.HasField("fixed_delay") and not job.fixed_delay.seconds:
            raise Invalid([Problem("fixed_delay", "The delay must be at least 1s.")])
        asked = job_pb2.PreviewFireTimesRequest(
            name=job.name if is_stored else "",
            schedules=job.schedules,
            exclusions=[name if "/" in name else f"{namespace}/{name}" for name in job.exclusions],
            on_excluded=job.on_excluded,
        )
        found = await view.call(asked) if job.schedules else None
    except Invalid as invalid:
        problem = "\n".join(each.message for each in invalid.problems)
        return await view.render("_preview", preview=None, problem=problem)
    except ApiError as error:
        problem = "; ".join(message for _, message in error.violations) or str(error)
        return await view.render("_preview", preview=None, problem=problem)
    return await view.render(
        "_preview",
        preview=found,
        problem="",
        delay=job.fixed_delay.seconds,
        is_past=bool(past_times(document.job, view.now)),
        is_stored=is_stored,
    )


async def review(request: Request) -> Response:
    """Compares the form with the stored job. Saving succeeds only while that is unchanged.

    A form that cannot be saved gets its problems as JSON, and any other the review as HTML.
    """
    view = View(request)
    form = await read_form(view, "job")
    try:
        queue = (await _queues(view, form)).default
        job, proposed, stored, warnings = await checked(form, partial(_proposal, view), queue=queue)
        old, new = await view.compute(
            masked_versions, from_job(stored or proposed), from_job(proposed)
        )
        before = await _text(view, stored, old) if stored else None
        after = await _text(view, proposed, new)
    except Invalid as invalid:
        return refusal(_noun(form), invalid.problems)
    except ApiError as error:
        return refusal(_noun(form), [Problem("", str(error))])
    job.etag = stored.etag if stored else 0
    warnings += [f"{proposed.name}: {warning}" for warning in proposed.warnings]
    warnings += edit_warnings(from_job(stored), from_job(proposed)) if stored else []
    if "to" in form and (notify := from_job(proposed).notify):
        warnings += subscription_form.event_warnings(form, notify)
    if stored is None or stored.queue != proposed.queue:
        warnings += await _queue_warnings(view, proposed.queue)
    past = "" if stored else long_past_warning(from_job(proposed), view.now)
    diff = await view.compute(changed_lines, before, after)
    return await view.render(
        "_review",
        noun=_noun(form),
        name=proposed.name,
        exists=stored is not None,
        conflict=_is_conflict(form, stored),
        is_paused=stored is not None and stored.paused,
        diff=diff,
        warnings=warnings,
        past=past,
        stranded=[each for each in proposed.problems if each.cause == "stranded"],
        body={"job": MessageToDict(job)},
    )


async def _queue_warnings(view: View, queue: str) -> list[str]:
    """Without access control, no grant refuses a mistyped queue."""
    if view.settings.secured:
        return []
    fleet = await list_workers(view, worker_pb2.ListWorkersRequest(page_size=1))
    served = sorted(fleet.counts.queues)
    if fleet.returning or not served or queue in served:
        return []
    names = ", ".join(served[:QUEUES_NAMED]) + (" and more" if served[QUEUES_NAMED:] else "")
    return [f"No worker serves the queue {queue}, so its runs will wait. Workers serve {names}"]


def _noun(form: Form) -> str:
    return "subscription" if "to" in form else "job"


def _is_conflict(form: Form, stored: job_pb2.Job | None) -> bool:
    """Whether somebody has changed or deleted the definition since the form was opened."""
    if stored is None:
        return form.get("etag", "0") != "0"
    return str(stored.etag) != form.get("etag") and _digest(stored) != form.get("stored_digest")


def _read(form: Form) -> tuple[Draft, Document, job_pb2.Job, list[str]]:
    try:
        draft = (subscription_form if "to" in form else job_form).draft_of(form)
        document, warnings = draft.read()
        return draft, document, to_job(document.job), warnings
    except (ValueError, OverflowError) as error:
        raise Invalid([Problem("", str(error))]) from None


async def _proposal(view: View, form: Form) -> Proposal:
    draft, document, job, warnings = await view.compute(_read, form)
    try:
        validated = await _validated(view, job)
    except Unavailable, DeadlineExceeded:
        raise
    except ApiError as error:
        raise Invalid(of_refusal(error, draft, document)) from None
    stored = await _stored(view, validated.name)
    if stored and form.get("etag", "0") == "0":
        raise Invalid([Problem("job", f"a job named {stored.name} already exists")])
    return Proposal(job, validated, stored, warnings)


async def _stored(view: View, name: str) -> Any:
    try:
        return (await view.get(job_pb2.GetJobRequest(name=name))).job
    except NotFound:
        return None


async def _validated(view: View, job: job_pb2.Job) -> Any:
    request = job_pb2.UpdateJobRequest(
        job=job,
        allow_missing=True,
        validate_only=True,
        refuse_mistakes=True,
        request_id=new_request_id(),
    )
    return (await view.call(request)).job


async def _text(view: View, job: job_pb2.Job, shown: Job) -> str:
    return await view.compute(dumped, await _document(view, job, shown))


async def _document(view: View, job: job_pb2.Job, shown: Job | None = None) -> dict[str, Any]:
    """The job as in a job file, without the values that are the cluster's defaults.

    Args:
        shown: the same job with its secrets masked, to write in its place.
    """
    bare = job_pb2.Job(name=name_for_defaults(job.name), handler=job.handler, queue=job.queue)
    if job.HasField("notify"):
        bare.notify.CopyFrom(job.notify)  # A subscription has other defaults.
    try:
        defaults = replace(from_job(await _validated(view, bare)), notify=None)
    except ApiError:  # for example, its queue is no longer granted
        defaults = None
    try:
        document = await view.compute(document_of, shown or from_job(job), defaults)
        return document | {"queue": job.queue}
    except ValueError as error:
        raise InvalidArgument(str(error)) from None
