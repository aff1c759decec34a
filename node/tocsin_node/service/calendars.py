"""CalendarService: stores, lists and previews exclusion calendars."""

from heapq import nsmallest
from typing import cast

from msgspec.structs import replace

from tocsin._advice import counted
from tocsin.v1 import calendar_pb2
from tocsin_node import admission
from tocsin_node.admission import RequestError, Violations, calendar_name
from tocsin_node.admission.calendars import DAY_S, calendar_spec
from tocsin_node.core.command import Command, DeleteCalendar, SetCalendar
from tocsin_node.core.model import SECOND_MS, Calendar, CalendarSpec, ScheduleKind, WideKind
from tocsin_node.core.rules.definitions import bulk
from tocsin_node.core.rules.definitions import calendars as rules
from tocsin_node.core.store.state import State
from tocsin_node.leader.zones import ZoneKeeper
from tocsin_node.planning import calendar_edits
from tocsin_node.planning.needs import time_text
from tocsin_node.replica import Replica
from tocsin_node.schedule import clock_text, exclusion_of, load_zone, local_text
from tocsin_node.service import _convert, _exclusions, status
from tocsin_node.service._pages import CHECK_EVERY, Page, Slices, decode_token, encode_token
from tocsin_node.service.base import Known, ServiceBase
from tocsin_node.service.context import CallContext

PREVIEW_COUNT_DEFAULT = 5
PREVIEW_COUNT_MAX = 1_000
PREVIEW_S = 10 * 366 * DAY_S  # how far ahead a preview looks
LOOK_DAYS = 200  # days that a preview searches before it checks whether it must pause
WARNED_JOBS_MAX = 5
_WEEKDAYS = (
    calendar_pb2.WEEKDAY_SUNDAY,
    calendar_pb2.WEEKDAY_MONDAY,
    calendar_pb2.WEEKDAY_TUESDAY,
    calendar_pb2.WEEKDAY_WEDNESDAY,
    calendar_pb2.WEEKDAY_THURSDAY,
    calendar_pb2.WEEKDAY_FRIDAY,
    calendar_pb2.WEEKDAY_SATURDAY,
)


class CalendarService(ServiceBase):
    """The RPCs of CalendarService. service/routing.py decides which node handles a call."""

    def __init__(self, replica: Replica, slices: Slices, zones: ZoneKeeper) -> None:
        super().__init__(replica)
        self._slices = slices
        self._zones = zones

    async def CreateCalendar(  # noqa: N802
        self, request: calendar_pb2.CreateCalendarRequest, context: CallContext
    ) -> calendar_pb2.CreateCalendarResponse:
        faults = Violations()
        name = calendar_name(request.calendar.name, "calendar.name", faults)
        spec = calendar_spec(request.calendar, faults)
        key = self._key(context, "CreateCalendar", request.request_id, faults, name, spec)
        faults.refuse_if_any()

        def decide() -> Command | Known:
            index = self._repeated(key)
            if index is not None:
                return Known(self._shown(name))
            if name in self._replica.state.calendars:
                message = f"calendar {name} exists; apply it instead to change it"
                raise RequestError("CALENDAR_EXISTS", message, detail={"calendar": name})
            if request.validate_only:
                return Known(definition(name, spec))
            return SetCalendar(key, name, 0, self._by_rules(spec))

        if not request.validate_only:
            await self._zones.know([spec], timeout=context.timeout_s())
        stored = self._answer(await self._change(decide, context))
        return calendar_pb2.CreateCalendarResponse(calendar=stored)

    async def UpdateCalendar(  # noqa: N802
        self, request: calendar_pb2.UpdateCalendarRequest, context: CallContext
    ) -> calendar_pb2.UpdateCalendarResponse:
        faults = Violations()
        name = calendar_name(request.calendar.name, "calendar.name", faults)
        spec = calendar_spec(request.calendar, faults)
        etag = admission.etag(request.calendar.etag, "calendar.etag", faults)
        key = self._key(
            context,
            "UpdateCalendar",
            request.request_id,
            faults,
            name,
            spec,
            etag,
            request.allow_missing,
        )
        faults.refuse_if_any()

        def decide() -> Command | Known:
            index = self._repeated(key)
            old = self._replica.state.calendars.get(name)
            if index is not None:
                shown = self._shown(name)
                return Known(_updated(shown, created=shown.uid == index, changed=True))
            if old is None and (etag or not request.allow_missing):
                raise status.of_rejected(rules.not_found(name))
            if old is not None and etag not in (0, old.version):
                message = f"calendar {name} was changed since its etag {etag} was read"
                detail = {"current_etag": str(old.version), "calendar": name}
                raise RequestError("ETAG_MISMATCH", message, detail=detail)
            if old is not None and replace(old.spec, rules="") == spec:
                return Known(_updated(self._shown(name), created=False, changed=False))
            if request.validate_only:
                return Known(_updated(definition(name, spec), created=old is None, changed=True))
            return SetCalendar(key, name, 0 if old is None else old.version, self._by_rules(spec))

        if not request.validate_only:
            await self._zones.know([spec], timeout=context.timeout_s())
        warnings = await self._excluded_waiting_times(name, self._by_rules(spec))
        warnings += await self._stopped_jobs(name, self._by_rules(spec))
        response = await self._change(decide, context)
        if not isinstance(response, calendar_pb2.UpdateCalendarResponse):
            stored = self._answer(response)
            response = _updated(stored, created=stored.uid == stored.etag, changed=True)
        response.warnings.extend(warnings)
        return response

    async def _excluded_waiting_times(self, name: str, spec: CalendarSpec) -> list[str]:
        """Warns of the jobs that would lose times which a pause or a backlog has kept waiting."""
        now_ms, pace = self._replica.clock.now_ms(), self._slices.begin()
        first_times: dict[str, int] = {}
        for job_name in list(self._replica.state.calendar_jobs.get(name, ())):
            await pace.pause_if_expired()
            if (job := self._replica.state.job(job_name)) is None:
                continue
            for time_ms in calendar_edits.first_excluded_ms(self._replica.state, job, spec, now_ms):
                if time_ms is not None:
                    first_times[job_name] = time_ms
                await pace.pause_if_expired()
        warnings = [
            f"job {job} has waiting times that this change excludes, so they will not run; the "
            f"first is {time_text(first_times[job])}"
            for job in nsmallest(WARNED_JOBS_MAX, first_times)
        ]
        return _with_rest(warnings, len(first_times))

    async def _stopped_jobs(self, name: str, spec: CalendarSpec) -> list[str]:
        """Warns of the jobs that a changed calendar would leave without any time."""
        now_ms, pace = self._replica.clock.now_ms(), self._slices.begin()
        old = self._replica.state.calendars.get(name)
        if old is None or old.spec == spec:
            return []
        stopped = []
        verdicts: dict[object, bool] = {}  # Planning is slow, and many jobs share a schedule.
        for job_name in list(self._replica.state.calendar_jobs.get(name, ())):
            await pace.pause_if_expired()
            state = self._replica.state
            job = state.job(job_name)
            if job is None or job.used_up or job_name in state.alerts.unplannable:
                continue
            own = job.template
            is_cron = all(each.kind is ScheduleKind.CRON for each in own.schedules)
            anchor_ms = 0 if is_cron else job.anchor_time_ms
            key = own.schedules, own.exclusions, own.on_excluded, anchor_ms
            if key not in verdicts:
                pairs = zip(own.exclusions, state.calendars_of(own), strict=True)
                calendars = tuple(spec if each == name else stored for each, stored in pairs)
                verdicts[key] = _exclusions.would_stop(calendars, job, now_ms)
            if verdicts[key]:
                stopped.append(job_name)
        warnings = [
            f"job {job} will not run on its schedule, because its calendars exclude all its times"
            for job in nsmallest(WARNED_JOBS_MAX, stopped)
        ]
        return _with_rest(warnings, len(stopped))

    async def DeleteCalendar(  # noqa: N802
        self, request: calendar_pb2.DeleteCalendarRequest, context: CallContext
    ) -> calendar_pb2.DeleteCalendarResponse:
        faults = Violations()
        name = calendar_name(request.name, "name", faults)
        etag = admission.etag(request.etag, "etag", faults)
        key = self._key(context, "DeleteCalendar", request.request_id, faults, name, etag)
        faults.refuse_if_any()
        await self._change(lambda: DeleteCalendar(key, name, etag), context)
        return calendar_pb2.DeleteCalendarResponse()

    async def GetCalendar(  # noqa: N802
        self, request: calendar_pb2.GetCalendarRequest, context: CallContext
    ) -> calendar_pb2.GetCalendarResponse:
        faults = Violations()
        name = calendar_name(request.name, "name", faults)
        faults.refuse_if_any()
        await self._fresh(request.stale_ok, context)
        return calendar_pb2.GetCalendarResponse(calendar=self._shown(name))

    async def ListCalendars(  # noqa: N802
        self, request: calendar_pb2.ListCalendarsRequest, context: CallContext
    ) -> calendar_pb2.ListCalendarsResponse:
        faults = Violations()
        parent = admission.parent(request.parent, "parent", faults, job_allowed=False)
        size = admission.page_size(request.page_size, faults)
        faults.refuse_if_any()
        parent = context.caller.narrow(parent)
        parameters = ("ListCalendars", request.parent)
        position = decode_token(request.page_token, *parameters)
        await self._fresh(request.stale_ok, context)
        after = position[1] if position else ""
        response = calendar_pb2.ListCalendarsResponse()
        page, pace = Page(size), self._slices.begin()
        names = sorted(n for n in self._replica.state.calendars if n > after and parent.holds(n))
        for at, name in enumerate(names):
            if at % CHECK_EVERY == 0:
                await pace.pause_if_expired()
            if name not in self._replica.state.calendars:
                continue  # the calendar was deleted while this loop paused
            proto = self._shown(name)
            if not page.takes(proto.ByteSize()):
                last = response.calendars[-1].name
                response.next_page_token = encode_token((0, last), *parameters)
                break
            response.calendars.append(proto)
        return response

    async def PreviewCalendar(  # noqa: N802
        self, request: calendar_pb2.PreviewCalendarRequest, context: CallContext
    ) -> calendar_pb2.PreviewCalendarResponse:
        faults = Violations()
        spec = calendar_spec(request.calendar, faults)
        name = calendar_name(request.name, "name", faults) if request.name else ""
        if bool(name) == request.HasField("calendar") and not faults.found:
            faults.add(
                "calendar", "specify either a calendar definition or the name of a stored calendar"
            )
        after_ms = self._replica.clock.now_ms()
        if request.HasField("after"):
            after_ms = admission.time_ms(request.after, "after", faults)
        count = request.count or PREVIEW_COUNT_DEFAULT
        if not 1 <= count <= PREVIEW_COUNT_MAX:
            faults.expected("count", request.count, f"1 to {PREVIEW_COUNT_MAX}")
        faults.refuse_if_any()
        if name:
            await self._fresh(False, context)
            spec = self._stored(name).spec
        return await self._preview(self._by_rules(spec), after_ms // SECOND_MS, count)

    async def _preview(
        self, spec: CalendarSpec, after_s: int, count: int
    ) -> calendar_pb2.PreviewCalendarResponse:
        exclusion, zone = exclusion_of([spec]), load_zone(spec.time_zone, spec.rules)
        response = calendar_pb2.PreviewCalendarResponse()
        pace = self._slices.begin()
        time_s, end_s = after_s + 1, after_s + PREVIEW_S
        while time_s <= end_s and len(response.stretches) < count:
            until_s = min(time_s + LOOK_DAYS * DAY_S, end_s)
            from_s = exclusion.next_excluded(time_s, until_s)
            await pace.pause_if_expired()
            if from_s is None:
                time_s = until_s + 1
                continue
            to_s = exclusion.next_allowed(from_s)
            stretch = response.stretches.add(local_from=local_text(zone, from_s))
            _convert.put_time(stretch.from_time, from_s * SECOND_MS)
            stretch.rules.extend(rule for _, rule in exclusion.why(from_s))
            if to_s is None:
                response.warnings.append("the calendar excludes all times from then on")
                break
            stretch.local_to = local_text(zone, to_s)
            _convert.put_time(stretch.to_time, to_s * SECOND_MS)
            time_s = to_s
        if not response.stretches:
            response.warnings.append("the calendar excludes nothing in the next ten years")
        return response

    def _by_rules(self, spec: CalendarSpec) -> CalendarSpec:
        """Returns the calendar, set to use the tzdata release that the cluster has for its zone."""
        return replace(spec, rules=self._replica.state.zones.get(spec.time_zone, ""))

    def _stored(self, name: str) -> Calendar:
        calendar = self._replica.state.calendars.get(name)
        if calendar is None:
            raise status.of_rejected(rules.not_found(name))
        return calendar

    def _shown(self, name: str) -> calendar_pb2.Calendar:
        return shown(self._replica.state, self._stored(name))

    def _answer(self, changed: object) -> calendar_pb2.Calendar:
        """Converts the result of a write to a calendar message.

        Raises CALENDAR_NOT_FOUND if the request was a repeat and the calendar has since been
        deleted.
        """
        if isinstance(changed, calendar_pb2.Calendar):
            return changed
        if changed is None:
            raise RequestError("CALENDAR_NOT_FOUND", "the calendar has since been deleted")
        return shown(self._replica.state, cast("Calendar", changed))


def _with_rest(warnings: list[str], job_count: int) -> list[str]:
    if more_count := job_count - len(warnings):
        return [*warnings, f"the same holds for {counted(more_count, 'more job')}"]
    return warnings


def shown(state: State, stored: Calendar) -> calendar_pb2.Calendar:
    """Converts a calendar's definition and current status."""
    proto = definition(stored.name, stored.spec)
    proto.uid, proto.etag = stored.uid, stored.version
    _convert.put_time(proto.create_time, stored.create_time_ms)
    _convert.put_time(proto.update_time, stored.update_time_ms)
    proto.job_count = len(state.calendar_jobs.get(stored.name, ()))
    change = bulk.latest(state, WideKind.CALENDAR, stored.name)
    if change is not None and change.id >= stored.uid:
        _convert.put_change(proto.change, change)
    return proto


def definition(name: str, spec: CalendarSpec) -> calendar_pb2.Calendar:
    """Converts only the user-defined fields of a calendar, with every default filled in."""
    proto = calendar_pb2.Calendar(
        name=name, time_zone=spec.time_zone, crons=spec.crons, description=spec.description
    )
    for dates in spec.dates:
        proto.dates.add(first=dates.first, last=dates.last)
    for window in spec.windows:
        weekdays = [day for number, day in enumerate(_WEEKDAYS) if window.weekdays >> number & 1]
        proto.windows.add(
            weekdays=weekdays, start=clock_text(window.from_s), end=clock_text(window.to_s)
        )
    return proto


def _updated(
    calendar: calendar_pb2.Calendar, *, created: bool, changed: bool
) -> calendar_pb2.UpdateCalendarResponse:
    return calendar_pb2.UpdateCalendarResponse(calendar=calendar, created=created, changed=changed)
