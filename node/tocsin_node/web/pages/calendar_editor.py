"""The editor of calendars, with its preview of the dates and the review before saving."""

from functools import partial
from typing import Any

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from starlette.requests import Request
from starlette.responses import Response

from tocsin._specs.line_diff import changed_lines
from tocsin._transport.retry import new_request_id
from tocsin.errors import ApiError, InvalidArgument, NotAllowed, NotFound
from tocsin.v1 import calendar_pb2
from tocsin_node.web.pages import form_choices
from tocsin_node.web.pages.calendar_form import Draft, form_of, text_of
from tocsin_node.web.pages.calendars import PERIODS_SHOWN
from tocsin_node.web.pages.form_fields import Invalid, Problem, rows_of
from tocsin_node.web.pages.form_requests import read_form, refusal
from tocsin_node.web.pages.view import View


async def new(view: View) -> Response:
    view.require("editor")
    name = f"{form_choices.first_namespace(view)}/"
    return await _page(view, calendar_pb2.Calendar(name=name, time_zone=str(view.zone)))


async def edit(view: View) -> Response:
    view.require("editor", view.name)
    found = await view.get(calendar_pb2.GetCalendarRequest(name=view.name))
    return await _page(view, found.calendar)


async def _page(view: View, calendar: calendar_pb2.Calendar) -> Response:
    form = form_of(calendar)
    return await view.render(
        "calendar_editor", form=form, rows=partial(rows_of, form), etag=calendar.etag
    )


async def preview(request: Request) -> Response:
    view = View(request)
    # The dates can be previewed before the rest is filled in.
    draft = Draft(await read_form(view, "name") | {"name": "new", "description": ""})
    try:
        calendar = await view.compute(draft.read)
        has_rules = calendar.dates or calendar.windows or calendar.crons
        found = await _periods(view, draft, calendar) if has_rules else None
    except Invalid as invalid:
        return await view.render("_calendar_preview", preview=None, problems=invalid.problems)
    return await view.render("_calendar_preview", preview=found, problems=[])


async def review(request: Request) -> Response:
    """Compares the form with the stored calendar. Saving succeeds only while that is unchanged."""
    view = View(request)
    form = await read_form(view, "name")
    draft, etag = Draft(form), form.get("etag", "0")
    try:
        validated = await _validated(view, draft)
        proposed = validated.calendar
        stored = await _stored(view, proposed.name)
        if stored and etag == "0":
            raise Invalid([Problem("name", f"a calendar named {stored.name} already exists")])
        periods = await _periods(view, draft, proposed)
    except Invalid as invalid:
        return refusal("calendar", invalid.problems)
    except ApiError as error:
        return refusal("calendar", [Problem("", str(error))])
    proposed.etag = stored.etag if stored else 0
    before = text_of(stored) if stored else None
    return await view.render(
        "_calendar_review",
        name=proposed.name,
        stored=stored,
        conflict=str(proposed.etag) != etag,
        diff=await view.compute(changed_lines, before, text_of(proposed)),
        warnings=[*validated.warnings, *periods.warnings],
        body={"calendar": MessageToDict(proposed)},
    )


async def _validated(view: View, draft: Draft) -> Any:
    """The form's calendar as the cluster would store it, with the warnings about that change."""
    request = calendar_pb2.UpdateCalendarRequest(
        calendar=await view.compute(draft.read),
        allow_missing=True,
        validate_only=True,
        request_id=new_request_id(),
    )
    try:
        return await _call(view, draft, request)
    except NotAllowed as error:
        raise Invalid([Problem("name", str(error))]) from None


async def _periods(view: View, draft: Draft, calendar: calendar_pb2.Calendar) -> Any:
    request = calendar_pb2.PreviewCalendarRequest(calendar=calendar, count=PERIODS_SHOWN)
    request.calendar.ClearField("name")
    return await _call(view, draft, request)


async def _call(view: View, draft: Draft, request: Message) -> Any:
    try:
        return await view.call(request)
    except InvalidArgument as error:
        problems = [draft.problem(path, message) for path, message in error.violations]
        raise Invalid(problems or [Problem("", str(error))]) from None


async def _stored(view: View, name: str) -> Any:
    try:
        return (await view.get(calendar_pb2.GetCalendarRequest(name=name))).calendar
    except NotFound:
        return None
