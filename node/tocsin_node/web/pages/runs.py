"""The list of runs, and one run."""

from __future__ import annotations

from starlette.responses import Response

from tocsin.errors import InvalidArgument, NotFound
from tocsin.v1 import job_pb2, run_pb2
from tocsin_node.web.pages.view import View

PAGE_SIZE = 50


async def search(view: View) -> Response:
    state = view.query("show").upper()
    request = run_pb2.ListRunsRequest(
        parent=view.query("job") or view.query("namespace"),
        filter=view.query("q") + (f" state={state}" if state else ""),
        page_size=PAGE_SIZE,
        page_token=view.query("page"),
    )
    try:
        return view.render("runs", found=await view.scan(request), problem="")
    except InvalidArgument as error:
        return view.render("runs", found=run_pb2.ListRunsResponse(), problem=str(error))


async def run(view: View) -> Response:
    found = (await view.get(run_pb2.GetRunRequest(name=view.name))).run
    try:
        job = (await view.get(job_pb2.GetJobRequest(name=view.name.rpartition("/")[0]))).job
    except NotFound:
        job = None
    # Attempt numbers can repeat, but fencing tokens cannot.
    by_token = {attempt.fencing_token: attempt for attempt in found.attempts}
    selected = by_token.get(view.number("attempt")) or by_token.get(max(by_token, default=0))
    return view.render("run", run=found, job=job, selected=selected)
