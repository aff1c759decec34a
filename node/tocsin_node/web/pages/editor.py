"""The job editor, with its schedule preview and the review before saving."""

from __future__ import annotations

import asyncio
import difflib
from typing import Any

from google.protobuf.json_format import MessageToDict
from starlette.requests import Request
from starlette.responses import Response

from tocsin._convert.job import from_job, to_job
from tocsin._specs.job_documents import full_name
from tocsin._specs.job_owners import edit_warnings
from tocsin._specs.job_words import document_of, dumped
from tocsin._transport.retry import new_request_id
from tocsin.errors import ApiError, InvalidArgument, NotFound
from tocsin.v1 import access_pb2, job_pb2
from tocsin_node.core.model import namespace_of
from tocsin_node.web import guards
from tocsin_node.web.pages.job_form import form_of, job_of
from tocsin_node.web.pages.view import View

FORM_BYTES_MAX = 2 * 1024 * 1024


async def new(view: View) -> Response:
    view.require("editor")
    own = (name for name in view.granted_queues if view.has("editor", name))
    namespace = view.query("namespace") or next(own, "default")
    queue = next(iter(view.granted_queues.get(namespace, ())), "")
    document = {"job": f"{namespace}/", "command": "", "cron": "0 9 * * *", "tz": str(view.zone)}
    return view.render(
        "editor", form=form_of(document | {"queue": queue}), etag=0, dependants=[], warnings=[]
    )


async def edit(view: View) -> Response:
    view.require("editor", view.name)
    found = await view.get(job_pb2.GetJobRequest(name=view.name))
    form, job = form_of(await _document(view, found.job)), from_job(found.job)
    return view.render(
        "editor",
        form=form,
        etag=found.job.etag,
        dependants=found.dependants,
        warnings=edit_warnings(job, job),
    )


async def preview(request: Request) -> Response:
    view = View(request)
    form = await _read_form(view)
    # The schedule can be previewed before the rest is filled in.
    placeholders = {"job": "new", "command": "true", "handler": "h", "url": "https://a.example"}
    try:
        job, _ = await _job(placeholders | {key: value for key, value in form.items() if value})
        namespace = namespace_of(full_name(job.name))
        asked = job_pb2.PreviewFireTimesRequest(
            name=job.name if form.get("etag", "0") != "0" else "",
            schedules=job.schedules,
            exclusions=[name if "/" in name else f"{namespace}/{name}" for name in job.exclusions],
            on_excluded=job.on_excluded,
        )
        found = await view.call(asked) if job.schedules else None
    except ApiError as error:
        return view.render("_preview", preview=None, problem=str(error))
    return view.render("_preview", preview=found, problem="")


async def review(request: Request) -> Response:
    """Compares the form with the stored job. Saving succeeds only while that is unchanged."""
    view = View(request)
    form = await _read_form(view)
    etag = form.get("etag", "0")
    try:
        job, warnings = await _job(form)
        proposed = await _validated(view, job)
        stored = await _stored(view, proposed.name)
        before = dumped(await _document(view, stored)).splitlines() if stored else []
        after = dumped(await _document(view, proposed)).splitlines()
    except ApiError as error:
        return view.render("_review", problem=str(error))
    if stored and etag == "0":
        return view.render("_review", problem=f"A job named {stored.name} already exists.")
    job.etag = stored.etag if stored else 0
    warnings += [f"{proposed.name}: {warning}" for warning in proposed.warnings]
    warnings += edit_warnings(from_job(stored), from_job(proposed)) if stored else []
    diff = await asyncio.to_thread(list, difflib.unified_diff(before, after, n=1000))
    return view.render(
        "_review",
        problem="",
        name=proposed.name,
        exists=stored is not None,
        conflict=str(job.etag) != etag,
        diff=diff[3:],
        warnings=warnings,
        stranded=[stall for stall in proposed.stalls if stall.kind == "stranded"],
        body={"job": MessageToDict(job)},
    )


async def _read_form(view: View) -> dict[str, str]:
    await view.call(access_pb2.WhoAmIRequest())  # before any parsing
    form = await guards.read_object(view.request, FORM_BYTES_MAX)
    if not all(isinstance(value, str) for value in form.values()):
        raise InvalidArgument("form fields must be strings")
    return form


async def _job(form: dict[str, str]) -> tuple[job_pb2.Job, list[str]]:
    try:
        job, warnings = await asyncio.to_thread(job_of, form)
        return to_job(job), warnings
    except (ValueError, OverflowError) as error:
        raise InvalidArgument(str(error)) from None


async def _stored(view: View, name: str) -> Any:
    try:
        return (await view.get(job_pb2.GetJobRequest(name=name))).job
    except NotFound:
        return None


async def _validated(view: View, job: job_pb2.Job) -> Any:
    request = job_pb2.UpdateJobRequest(
        job=job, allow_missing=True, validate_only=True, request_id=new_request_id()
    )
    return (await view.call(request)).job


async def _document(view: View, job: job_pb2.Job) -> dict[str, Any]:
    """The job as in a job file, without the values that are the cluster's defaults."""
    bare = job_pb2.Job(name=job.name, handler=job.handler, queue=job.queue)
    try:
        # A subscription has other defaults, so all of its values are written out.
        defaults = None if job.HasField("notify") else from_job(await _validated(view, bare))
    except ApiError:  # for example, its queue is no longer granted
        defaults = None
    try:
        return await asyncio.to_thread(document_of, from_job(job), defaults) | {"queue": job.queue}
    except ValueError as error:
        raise InvalidArgument(str(error)) from None
