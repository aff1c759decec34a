"""The form that triggers a job with parameters, arguments, variables, or some of its parts."""

import json
from collections.abc import Iterable
from typing import Any, NamedTuple

from starlette.responses import Response

from tocsin._owner_labels import SIGNATURE_LABEL
from tocsin._specs.payload import json_object
from tocsin.params import BUILT_IN_HANDLERS
from tocsin.v1 import job_pb2, run_pb2
from tocsin.workers import shell_payload
from tocsin_node.web.pages import undone
from tocsin_node.web.pages.view import View

STORED_MAX = 100  # arguments or variables in the form
RUNS_READ = 8  # to learn which arguments a job gets
ARGUMENTS_NAMED = 5


class Stored(NamedTuple):
    """An argument or variable of the job, which an editor may replace."""

    name: str
    text: str
    kind: str  # "env", "args" for text, or "json" for any other argument


async def form(view: View) -> Response:
    view.require("operator", view.name)
    job = (await view.get(job_pb2.GetJobRequest(name=view.name))).job
    stored = stored_of(view, job, await _recent_runs(view, job))
    return await view.render("trigger", job=job, stored=stored, has_dates=_has_dates(job))


async def warnings(view: View, job: job_pb2.Job, request: job_pb2.TriggerJobRequest) -> list[str]:
    """What to know before this trigger. The test of a subscription repeats no work."""
    if job.HasField("notify"):
        return []
    found = []
    if not request.args and _is_on_demand(job):
        found.append(_arguments_warning(job, await _recent_runs(view, job)))
    if not request.only:
        found.append(_parts_warning(job))
    found.append(_undone_warning(job, await undone.has_any(view, job.name)))
    return list(filter(None, found))


async def _recent_runs(view: View, job: job_pb2.Job) -> list[run_pb2.Run]:
    request = run_pb2.ListRunsRequest(
        parent=job.name, page_size=RUNS_READ, with_small_payloads=True
    )
    return list((await view.get(request)).runs)


def has_warnings(job: job_pb2.Job, has_undone: bool | None, runs: Iterable[run_pb2.Run]) -> bool:
    """`has_undone` is None if the list of undone work could not be read. `runs` are recent ones."""
    return any(
        (_arguments_warning(job, runs), _parts_warning(job), _undone_warning(job, has_undone))
    )


def _arguments_warning(job: job_pb2.Job, runs: Iterable[run_pb2.Run]) -> str:
    """The cluster does not know a handler's signature, so this goes by how the job is used."""
    if names := list(_given_arguments(job, runs)):
        listed = ", ".join(names[:ARGUMENTS_NAMED]) + (" and more" * (len(names) > ARGUMENTS_NAMED))
        return (
            f"The runs of {job.name} get arguments from their triggers: {listed}. "
            "A run without them may fail."
        )
    has_values = bool(job.params or json_object(job.payload))
    takes_values = SIGNATURE_LABEL in job.labels or job.deferred_run_count > 0
    if _is_on_demand(job) and takes_values and not has_values:
        return f"{job.name} may need arguments, and this run would have none."
    return ""


def _given_arguments(job: job_pb2.Job, runs: Iterable[run_pb2.Run]) -> dict[str, Any]:
    """The arguments of recent runs that the job does not store, each with one of its values."""
    if not _is_on_demand(job):
        return {}
    known = {*(json_object(job.payload) or ()), *(param.name for param in job.params)}
    given = (each for run in runs for each in (json_object(run.payload) or {}).items())
    return {name: value for name, value in given if name not in known}


def _is_on_demand(job: job_pb2.Job) -> bool:
    """Whether only triggers start the job, and its handler is a team's own function."""
    starts_itself = job.schedules or job.after or job.fixed_delay.seconds or job.HasField("notify")
    return not starts_itself and job.handler not in BUILT_IN_HANDLERS


def _parts_warning(job: job_pb2.Job) -> str:
    if not job.HasField("parts"):
        return ""
    warning = (
        f"A trigger runs all parts of {job.name} again, with new idempotency keys, so parts that "
        "have succeeded repeat their work."
    )
    if _has_dates(job):
        return f"{warning} Only parts that were dismissed for its day are left out."
    return warning


def _has_dates(job: job_pb2.Job) -> bool:
    return any(param.HasField("today_zone") for param in job.params)


def _undone_warning(job: job_pb2.Job, has_undone: bool | None) -> str:
    if has_undone is False:
        return ""
    return (
        f"{job.name} {'has' if has_undone else 'may have'} undone work. Repair finishes that work "
        "under its own idempotency key, but a trigger starts a new run with a new key."
    )


def has_input(view: View, job: job_pb2.Job, runs: Iterable[run_pb2.Run]) -> bool:
    has_children = job.HasField("parts") or job.HasField("each_host")
    return bool(job.params or has_children or stored_of(view, job, runs))


def stored_of(view: View, job: job_pb2.Job, runs: Iterable[run_pb2.Run]) -> list[Stored]:
    """The job's own values, and an empty field for each other argument of its recent runs."""
    if not view.has("editor", job.name):
        return []
    payload = json_object(job.payload) or {}
    if job.handler == shell_payload.HANDLER and isinstance(env := payload.get("env"), dict):
        return [Stored(name, str(text), "env") for name, text in env.items()][:STORED_MAX]
    if job.handler in BUILT_IN_HANDLERS:
        return []
    own = [_argument(name, value) for name, value in payload.items()]
    given = [_argument(name, value) for name, value in _given_arguments(job, runs).items()]
    return [*own, *(each._replace(text="") for each in given)][:STORED_MAX]


def _argument(name: str, value: object) -> Stored:
    if isinstance(value, str):
        return Stored(name, value, "args")
    return Stored(name, json.dumps(value, ensure_ascii=False), "json")
