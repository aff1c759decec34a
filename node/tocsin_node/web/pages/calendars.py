"""The list of calendars, and one calendar."""

from starlette.responses import Response

from tocsin.v1 import calendar_pb2
from tocsin_node.web.pages.view import View

PERIODS_SHOWN = 10


async def calendars(view: View) -> Response:
    request = calendar_pb2.ListCalendarsRequest(
        parent=view.query("namespace"), page_token=view.query("page")
    )
    return await view.render("calendars", found=await view.scan(request))


async def calendar(view: View) -> Response:
    found = await view.get(calendar_pb2.GetCalendarRequest(name=view.name))
    request = calendar_pb2.PreviewCalendarRequest(name=view.name, count=PERIODS_SHOWN)
    preview = None if view.stale else await view.call(request)
    return await view.render("calendar", calendar=found.calendar, preview=preview)
