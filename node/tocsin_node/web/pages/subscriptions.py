"""The list of subscriptions."""

from __future__ import annotations

from starlette.responses import Response

from tocsin.v1 import job_pb2
from tocsin_node.web.pages.definition import events_of, target_of
from tocsin_node.web.pages.view import View


async def subscriptions(view: View) -> Response:
    request = job_pb2.ListJobsRequest(
        parent=view.query("namespace"), filter="subscription=true", page_token=view.query("page")
    )
    found = await view.scan(request)
    rows = [(job, events_of(job), target_of(job)) for job in found.jobs]
    return view.render("subscriptions", rows=rows, following=found.next_page_token)
