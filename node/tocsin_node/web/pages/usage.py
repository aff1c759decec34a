"""What each namespace uses of its limits, and how late its runs start."""

from __future__ import annotations

from starlette.responses import Response

from tocsin.v1 import usage_pb2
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
        return view.render("namespace", usage=found.namespaces[0])
    return view.render("usage", found=found)
