"""The coming days that calendars exclude, for the forecast and a job's page.

A holiday is usually weeks away, beyond the next few times of a schedule. Weekends and nights would
crowd it out of any short list, so only dates and expressions for whole days are read.
"""

import asyncio
from contextlib import suppress
from datetime import timedelta
from itertools import chain
from typing import NamedTuple

from tocsin.errors import InvalidArgument, NotFound
from tocsin.v1 import calendar_pb2, job_pb2
from tocsin_node.web.pages.view import View

CALENDARS_READ = 20
PERIODS_READ = 15
SHOWN = 5


type Fire = job_pb2.PreviewFireTimesResponse.Fire


class Period(NamedTuple):
    calendar: calendar_pb2.Calendar
    stretch: calendar_pb2.PreviewCalendarResponse.Stretch


async def of_namespace(view: View, namespace: str) -> list[Period]:
    """The next periods of the calendars that jobs use. An empty namespace means all."""
    if view.stale:
        return []
    request = calendar_pb2.ListCalendarsRequest(parent=namespace)
    used = [each for each in (await view.scan(request)).calendars if each.job_count]
    return await _next_periods(view, used)


async def of_job(view: View, job: job_pb2.Job) -> list[Fire]:
    """The job's first time in each coming period that has one."""
    if view.stale or job.finished or not job.schedules:
        return []
    with suppress(NotFound, InvalidArgument):  # The job's problem says why it cannot be planned.
        names = (name for name in job.exclusions if view.has("viewer", name))
        requests = (calendar_pb2.GetCalendarRequest(name=name) for name in names)
        calendars = [each.calendar for each in await asyncio.gather(*map(view.get, requests))]
        periods = await _next_periods(view, calendars)
        found = await asyncio.gather(*(_excluded_time(view, job, each) for each in periods))
        return list({fire.time.seconds: fire for fire in found if fire}.values())[:SHOWN]
    return []


async def _next_periods(view: View, calendars: list[calendar_pb2.Calendar]) -> list[Period]:
    found = await asyncio.gather(*(_periods(view, each) for each in calendars[:CALENDARS_READ]))
    periods = sorted(chain.from_iterable(found), key=lambda each: each.stretch.from_time.seconds)
    return periods[:PERIODS_READ]


async def _periods(view: View, calendar: calendar_pb2.Calendar) -> list[Period]:
    crons = [cron for cron in calendar.crons if _is_for_whole_days(cron)]
    if not (calendar.dates or crons):
        return []
    days = calendar_pb2.Calendar(time_zone=calendar.time_zone, dates=calendar.dates, crons=crons)
    found = await view.call(calendar_pb2.PreviewCalendarRequest(calendar=days, count=PERIODS_READ))
    return [Period(calendar, stretch) for stretch in found.stretches]


def _is_for_whole_days(cron: str) -> bool:
    """Whether an expression matches every time of day, on dates that it names."""
    fields = cron.split()
    return set(fields[:-3]) == {"*"} and fields[-3:-1] != ["*", "*"]


async def _excluded_time(view: View, job: job_pb2.Job, period: Period) -> Fire | None:
    stretch = period.stretch
    request = job_pb2.PreviewFireTimesRequest(name=job.name, count=1)
    request.after.FromDatetime(stretch.from_time.ToDatetime() - timedelta(milliseconds=1))
    for fire in (await view.call(request)).fires:
        if not stretch.HasField("to_time") or fire.time.seconds < stretch.to_time.seconds:
            return fire  # type: ignore[no-any-return]
    return None
