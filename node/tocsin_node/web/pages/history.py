"""The changes to the definition of a job, or to those of a namespace."""

from typing import Any, NamedTuple

from starlette.responses import Response

from tocsin._convert.job import from_job_change
from tocsin._specs.job_diff import history_lines
from tocsin.errors import ApiError
from tocsin.v1 import job_pb2
from tocsin_node.web.pages.view import View

PAGE_SIZE = 25
RECENT_SIZE = 3


class Changes(NamedTuple):
    response: Any
    diffs: list[list[str]]  # the lines of each change


async def history(view: View) -> Response:
    return await view.render("history", changes=await _page(view, view.name))


async def of_namespace(view: View) -> Response:
    name = view.query("namespace") or "default"
    return await view.render("changes", name=name, changes=await _page(view, f"{name}/"))


async def recent(view: View) -> Changes | None:
    """The newest changes, or None. A job's page must not depend on the archive."""
    try:
        return await _read(view, view.name, RECENT_SIZE, "")
    except ApiError:
        return None


async def _page(view: View, name: str) -> Changes | None:
    """None if the archive is off."""
    try:
        return await _read(view, name, PAGE_SIZE, view.query("page"))
    except ApiError as error:
        if error.reason != "ARCHIVE_OFF":
            raise
        return None


async def _read(view: View, name: str, size: int, token: str) -> Changes:
    request = job_pb2.ListJobChangesRequest(name=name, page_size=size, page_token=token)
    found = await view.get(request)
    diffs = (history_lines(from_job_change(each)) for each in found.changes)
    return Changes(found, await view.compute(list, diffs))
