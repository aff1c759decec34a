"""What the dialog that confirms a job's deletion says. It is read when the dialog opens."""

from collections.abc import Sequence
from contextlib import suppress

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from tocsin._advice import counted
from tocsin._convert.job import from_job
from tocsin._convert.reader import read
from tocsin._specs.losses import without_count
from tocsin.errors import ApiError
from tocsin.types import Job, Losses
from tocsin.v1 import job_pb2
from tocsin_node.web.pages.view import View

DEPENDANTS_NAMED = 5


async def effects(request: Request) -> Response:
    view = View(request)
    await view.identify()
    view.require("editor", view.name)
    found = await view.call(job_pb2.GetJobRequest(name=view.name))
    job = from_job(found.job)
    sentences = [
        *_of_losses(job, await _losses(view, job)),
        *await _of_dependants(view, found.dependants),
    ]
    return JSONResponse({"effects": " ".join(sentences)})


async def _losses(view: View, job: Job) -> Losses:
    namespace, _, own = job.name.partition("/")
    request = job_pb2.CountLossesRequest(
        parent=namespace, relative_names=[own], keep_archived_runs=True
    )
    try:
        found = await view.call(request)
    except ApiError:
        return without_count(job)
    return read(Losses, found.losses[0])


def _of_losses(job: Job, lost: Losses) -> list[str]:
    sentences = [f"This deletes {lost}."] if str(lost) else []
    if job.undone_count:
        sentences.append("Its undone work will no longer be listed.")
    if lost.kept_run_count:
        at_least = "at least " if lost.is_lower_bound else ""
        sentences.append(
            f"Its history has {at_least}{counted(lost.kept_run_count, 'archived run')}."
        )
    return sentences


async def _of_dependants(view: View, dependants: Sequence[str]) -> list[str]:
    named = dependants[:DEPENDANTS_NAMED]
    needing = [name for name in named if await _needs_job(view, name)]
    following = [name for name in named if name not in needing]
    sentences = []
    if needing:
        sentences.append(f"Each run of {', '.join(needing)} would wait for it, and then fail.")
    if following:
        sentences.append(f"{', '.join(following)} would no longer be triggered by it.")
    if more := len(dependants) - len(named):
        sentences.append(f"This affects {counted(more, 'more job')}.")
    return sentences


async def _needs_job(view: View, dependant: str) -> bool:
    with suppress(ApiError):
        found = await view.call(job_pb2.GetJobRequest(name=dependant))
        return any(need.job == view.name for need in found.job.needs)
    return False
