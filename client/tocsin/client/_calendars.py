"""The `AsyncClient` methods that call CalendarService."""

from collections.abc import AsyncIterator
from datetime import datetime

from tocsin import _convert
from tocsin._transport.retry import request_id_or_new
from tocsin.calendar import Calendar, CalendarApplied, CalendarPreview
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.client._names import to_parent
from tocsin.v1 import calendar_pb2


class CalendarCalls(ServiceCalls):
    """Exclusion calendars."""

    async def create_calendar(
        self, calendar: Calendar, *, request_id: str | None = None, validate_only: bool = False
    ) -> Calendar:
        """Creates an exclusion calendar.

        Raises:
            AlreadyExists: A calendar has this name. Use `apply_calendar` to create or replace it.
        """
        request = calendar_pb2.CreateCalendarRequest(
            calendar=_convert.to_calendar(calendar),
            request_id=request_id_or_new(request_id),
            validate_only=validate_only,
        )
        response = await self._pool.call(
            lambda s: s.calendars.CreateCalendar, request, within=self.timeout
        )
        return _convert.read(Calendar, response.calendar)

    async def apply_calendar(
        self, calendar: Calendar, *, request_id: str | None = None, validate_only: bool = False
    ) -> CalendarApplied:
        """Creates a calendar or replaces its whole definition.

        The jobs that use it are replanned in batches. `Calendar.change` reports the progress.

        Raises:
            Conflict: `calendar.etag` is not 0 and the calendar has changed, or the previous change
                has not reached every job.

        Example:
            >>> holidays = Calendar(name="holidays", dates=[CalendarDates("2027-01-01")])
            >>> client.apply_calendar(holidays).created
            True
            >>> job = client.update_job("report", exclusions=["holidays"]).job
            >>> [fire.skipped for fire in client.preview("report", count=2).fires]
            [True, False]
        """
        request = calendar_pb2.UpdateCalendarRequest(
            calendar=_convert.to_calendar(calendar),
            allow_missing=True,
            request_id=request_id_or_new(request_id),
            validate_only=validate_only,
        )
        response = await self._pool.call(
            lambda s: s.calendars.UpdateCalendar, request, within=self.timeout
        )
        return _convert.read(CalendarApplied, response)

    async def get_calendar(self, name: str, *, stale_ok: bool = False) -> Calendar:
        """Returns a calendar, with the progress of its last change.

        Raises:
            NotFound: The calendar does not exist.
        """
        request = calendar_pb2.GetCalendarRequest(name=name, stale_ok=stale_ok)
        response = await self._pool.call(
            lambda s: s.calendars.GetCalendar, request, within=self.timeout
        )
        return _convert.read(Calendar, response.calendar)

    async def list_calendars(
        self, parent: str = "", *, stale_ok: bool = False
    ) -> AsyncIterator[Calendar]:
        """Iterates by name over the calendars of the namespace `parent`, or of all namespaces."""
        request = calendar_pb2.ListCalendarsRequest(
            parent=to_parent(parent), page_size=PAGE_SIZE, stale_ok=stale_ok
        )
        async for page in self._pages(lambda s: s.calendars.ListCalendars, request):
            for calendar in page.calendars:
                yield _convert.read(Calendar, calendar)

    async def delete_calendar(
        self, name: str, *, etag: int = 0, request_id: str | None = None
    ) -> None:
        """Deletes a calendar.

        Raises:
            NotFound: The calendar does not exist.
            FailedPrecondition: A job uses it.
            Conflict: `etag` is not 0 and does not match.
        """
        request = calendar_pb2.DeleteCalendarRequest(
            name=name, etag=etag, request_id=request_id_or_new(request_id)
        )
        await self._pool.call(lambda s: s.calendars.DeleteCalendar, request, within=self.timeout)

    async def preview_calendar(
        self, what: str | Calendar, *, after: datetime | None = None, count: int = 5
    ) -> CalendarPreview:
        """Returns the next periods that a calendar excludes. Stores nothing.

        Args:
            what: The name of a stored calendar, or a `Calendar`.
            after: An aware datetime to start from. Default: now.
            count: The number of periods to return, 1 to 1,000.

        Raises:
            NotFound: The named calendar does not exist.
        """
        request = calendar_pb2.PreviewCalendarRequest(count=count)
        if isinstance(what, str):
            request.name = what
        else:
            request.calendar.CopyFrom(_convert.to_calendar(what))
        if after is not None:
            request.after.CopyFrom(_convert.timestamp(after))
        response = await self._pool.call(
            lambda s: s.calendars.PreviewCalendar, request, within=self.timeout
        )
        return _convert.read(CalendarPreview, response)
