"""What each namespace uses of its limits, and how late its runs start."""

from typing import Any

from starlette.responses import Response

from tocsin._transport.retry import new_request_id
from tocsin.errors import ApiError
from tocsin.v1 import job_pb2, queue_pb2, usage_pb2
from tocsin_node.web.pages.view import View

PAGE_SIZE = 50


async def usage(view: View) -> Response:
    request = usage_pb2.ListUsageRequest(
        parent=view.query("namespace"),
        query="" if view.query("namespace") else view.query("q"),
        page_size=PAGE_SIZE,
        page_token="" if view.query("namespace") else view.query("page"),
    )
    found = await view.scan(request)
    if found.total_size == len(found.namespaces) == 1 and not request.query:
        (only,) = found.namespaces
        return await view.render(
            "namespace",
            usage=only,
            pause=await _pause(view, only),
            outdated=await outdated(view, only.name) if only.paused else [],
        )
    return await view.render("usage", found=found)


async def _pause(view: View, usage: usage_pb2.NamespaceUsage) -> Any:
    """The details of a namespace's pause, if it has one and the user may read them."""
    if not (usage.paused and view.has("viewer", usage.name)):
        return queue_pb2.Queue()
    request = queue_pb2.GetQueueRequest(kind=queue_pb2.QUEUE_KIND_NAMESPACE, name=usage.name)
    return (await view.scan(request)).queue


async def outdated(view: View, namespace: str) -> list[job_pb2.ReconciledJob]:
    """The jobs whose replaced or removed definitions a resume would start."""
    if not view.offers("operator", namespace):
        return []
    request = job_pb2.ReconcileRunsRequest(
        parent=namespace, request_id=new_request_id(), validate_only=True
    )
    try:
        found = await view.call(request)
    except ApiError:  # The page must still offer the resume.
        return []
    return [job for job in found.jobs if not job.job_held]
