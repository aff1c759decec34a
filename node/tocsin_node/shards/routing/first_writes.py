"""Recognizes the writes that create something in a namespace that has no known placement.

A write that is malformed, or that the caller may not make, places nothing. It goes to home, which
answers for every namespace that is not placed.
"""

import contextlib
from collections.abc import Callable
from typing import Any

from tocsin_node import admission
from tocsin_node.admission import RequestError, Violations
from tocsin_node.admission.calendars import calendar_spec
from tocsin_node.core.model import namespace_of
from tocsin_node.replica import Replica
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.access.caller import Role
from tocsin_node.service.access.permission import namespaces_of
from tocsin_node.service.context import CallContext
from tocsin_node.service.jobs._apply import JOBS_MAX, Reader
from tocsin_node.service.jobs._creating import Wanted
from tocsin_node.service.methods import Method
from tocsin_node.shards.routing.placing import Wish

_JOBS = ("JobService/CreateJob", "JobService/UpdateJob", "JobService/ApplyJobs")
_CALENDARS = ("CalendarService/CreateCalendar", "CalendarService/UpdateCalendar")
_GATES = ("QueueService/UpdateQueue", "QueueService/PauseQueue")
_CREATING = frozenset((*_JOBS, *_CALENDARS, *_GATES))


class FirstWrites:
    def __init__(self, replica: Replica, hint: Callable[[str], int | None]) -> None:
        self._replica = replica
        self._hint = hint
        self._reader = Reader(replica.config)

    async def wishes(self, method: Method, request: Any, context: CallContext) -> list[Wish]:
        """The new namespaces in which this call would create something."""
        if method.name not in _CREATING or not getattr(request, "allow_missing", True):
            return []
        faults = Violations()
        admission.request_id(request.request_id, faults)
        if faults.found:
            return []
        if method.name in _JOBS:
            return await self._of_jobs(request, context)
        new = [each for each in method.namespaces(request) if self._is_new(each)]
        if new and method.name in _CALENDARS:
            admission.calendar_name(request.calendar.name, "", faults)
            calendar_spec(request.calendar, faults)
            if faults.found or not context.caller.has(Role.EDITOR, new[0]):
                return []
        if not all(map(context.caller.operates, new)):
            return []
        return list(map(Wish, new)) if method.permission.admits(context.caller) else []

    def _is_new(self, namespace: str) -> bool:
        return self._hint(namespace) is None and bool(admission.NAME_PART.fullmatch(namespace))

    async def _of_jobs(self, request: Any, context: CallContext) -> list[Wish]:
        jobs = request.jobs if hasattr(request, "jobs") else [request.job]
        names = [job.name for job in jobs] or request.columns.names
        if len(names) > JOBS_MAX:
            return []
        new = set(filter(self._is_new, set(namespaces_of(names))))
        if not new:
            return []
        wishes: dict[str, Wish] = {}
        time_slice = TimeSlice(self._replica.clock)
        own = (job for job in jobs if namespace_of(admission.full_name(job.name)) in new)
        read = map(self._read, own) if jobs else self._reader.read_columns(request.columns, new)
        with contextlib.suppress(RequestError):  # the columns do not match, and home reports that
            for one in read:
                if isinstance(one, Wanted) and self._may_create(one, new, context):
                    namespace = namespace_of(one.name)
                    wishes.setdefault(namespace, Wish(namespace)).add(one.shape)
                await time_slice.pause_if_expired()
        return list(wishes.values())

    def _read(self, job: Any) -> Wanted | None:
        with contextlib.suppress(RequestError):
            return self._reader.read(job, "job")
        return None

    def _may_create(self, job: Wanted, new: set[str], context: CallContext) -> bool:
        if namespace_of(job.name) not in new:
            return False
        access, is_dev = self._replica.state.access, self._replica.config.is_dev
        try:
            context.caller.require_job(access, job.name, job.shape, is_dev=is_dev)
        except RequestError:
            return False
        return True
