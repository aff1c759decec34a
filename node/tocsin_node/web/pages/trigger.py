"""The form that triggers a job with parameters, arguments, variables, or some of its children."""

from __future__ import annotations

import json
from typing import NamedTuple

from starlette.responses import Response

from tocsin._specs.payload import json_object
from tocsin.params import BUILT_IN_HANDLERS
from tocsin.v1 import job_pb2
from tocsin.workers import shell_payload
from tocsin_node.web.pages import undone
from tocsin_node.web.pages.view import View

STORED_MAX = 100  # arguments or variables in the form


class Stored(NamedTuple):
    """An argument or variable of the job, which an editor may replace."""

    name: str
    text: str
    kind: str  # "env", "args" for text, or "json" for any other argument


async def form(view: View) -> Response:
    view.require("operator", view.name)
    job = (await view.get(job_pb2.GetJobRequest(name=view.name))).job
    has_undone = await undone.has_any(view, job.name)
    return await view.render(
        "trigger",
        job=job,
        stored=stored_of(view, job),
        warning=warning(job, has_undone),
        partial_warning=_undone_warning(job, has_undone),
    )


def warning(job: job_pb2.Job, has_undone: bool | None) -> str:
    """What to know before triggering a job; "" if there is no reason to ask.

    `has_undone` is None if the list of undone work could not be read.
    """
    warnings = _parts_warning(job), _undone_warning(job, has_undone)
    return " ".join(filter(None, warnings))


def warning_in_list(job: job_pb2.Job) -> str:
    return warning(job, bool(job.undone_count or job.quiet_undone_count))


def _parts_warning(job: job_pb2.Job) -> str:
    if not job.HasField("parts"):
        return ""
    return (
        f"A trigger runs all parts of {job.name} again, with new idempotency keys, so parts that "
        "have succeeded repeat their work."
    )


def _undone_warning(job: job_pb2.Job, has_undone: bool | None) -> str:
    if has_undone is False:
        return ""
    return (
        f"{job.name} {'has' if has_undone else 'may have'} undone work. Repair finishes that work "
        "under its own idempotency key, but a trigger starts a new run with a new key."
    )


def has_input(view: View, job: job_pb2.Job) -> bool:
    has_children = job.HasField("parts") or job.HasField("each_host")
    return bool(job.params or has_children or stored_of(view, job))


def stored_of(view: View, job: job_pb2.Job) -> list[Stored]:
    payload = json_object(job.payload) if view.has("editor", job.name) else None
    if not payload:
        return []
    if job.handler == shell_payload.HANDLER and isinstance(env := payload.get("env"), dict):
        return [Stored(name, str(text), "env") for name, text in env.items()][:STORED_MAX]
    if job.handler in BUILT_IN_HANDLERS:
        return []
    return [
        Stored(name, value, "args")
        if isinstance(value, str)
        else Stored(name, json.dumps(value, ensure_ascii=False), "json")
        for name, value in payload.items()
    ][:STORED_MAX]
