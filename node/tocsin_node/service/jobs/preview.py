"""Previews the next fire times of a stored job, or of schedules given in the request."""

from collections.abc import Iterator

from msgspec.structs import replace

from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import Violations
from tocsin_node.admission.fields import duration_text
from tocsin_node.core.model import Job, Schedule, utc_text
from tocsin_node.core.rules.definitions import calendars as calendar_rules
from tocsin_node.core.rules.definitions import chains
from tocsin_node.core.rules.definitions.zones import with_rules
from tocsin_node.core.store.state import State
from tocsin_node.planning import windows
from tocsin_node.replica import Replica
from tocsin_node.schedule import Fire, describe, preview, surprises
from tocsin_node.service import _convert, status
from tocsin_node.service._exclusions import all_excluded_warning, excluded
from tocsin_node.service._lookup import require_job
from tocsin_node.service._pages import (
    Slices,
)
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.base import ServiceBase
from tocsin_node.service.context import CallContext
from tocsin_node.service.jobs import moved_days

PREVIEW_COUNT_DEFAULT = 5
PREVIEW_COUNT_MAX = 1_000
NEEDED_MAX = 1_000  # most occurrences of a needed job that are counted for one previewed time


def _needed(state: State, job: Job, time_ms: int, caller: Caller) -> Iterator[job_pb2.JobTimes]:
    """Yields, for each job that `job` needs, the range of times that its run at `time_ms` needs."""
    for need in job.template.needs:
        upstream = state.job(need.job)
        if upstream is None or not caller.sees(need.job):
            continue
        if (pair := windows.planned_pair(job, need, upstream, time_ms, NEEDED_MAX)) is not None:
            times = job_pb2.JobTimes(job=need.job, count=pair[2])
            _convert.put_time(times.from_time, pair[0])
            _convert.put_time(times.to_time, pair[1])
            yield times


class JobPreview(ServiceBase):
    """The PreviewFireTimes RPC of JobService."""

    def __init__(self, replica: Replica, slices: Slices) -> None:
        super().__init__(replica)
        self._slices = slices

    async def PreviewFireTimes(  # noqa: N802
        self, request: job_pb2.PreviewFireTimesRequest, context: CallContext
    ) -> job_pb2.PreviewFireTimesResponse:
        faults = Violations()
        tried = admission.schedules(request.schedules, "schedules", faults)
        name = admission.job_name(request.name, "name", faults) if request.name else ""
        if not (name or request.schedules or faults.found):
            faults.add("schedules", "specify schedules or the name of a stored job")
        if name and not request.schedules and (request.exclusions or request.on_excluded):
            faults.add("exclusions", "cannot be set for a stored job, which uses its own calendars")
        exclusions = admission.exclusions(
            request.exclusions, "", "exclusions", faults, strict=False
        )
        policy = admission.on_excluded(
            request.on_excluded, request.exclusions, "on_excluded", faults
        )
        now_ms = self._replica.clock.now_ms()
        after_ms = now_ms
        if request.HasField("after"):
            after_ms = admission.time_ms(request.after, "after", faults)
        count = request.count or PREVIEW_COUNT_DEFAULT
        if not 1 <= count <= PREVIEW_COUNT_MAX:
            faults.expected("count", request.count, f"1 to {PREVIEW_COUNT_MAX}")
        faults.refuse_if_any()
        state = self._replica.state
        anchor_ms = now_ms
        if name or exclusions:
            await self._fresh(False, context)
        if name:
            anchor_ms = require_job(self._replica.state, name).anchor_time_ms
        if not tried:
            spec = require_job(self._replica.state, name).spec
            tried, exclusions, policy = spec.schedules, spec.exclusions, spec.on_excluded
        for calendar in exclusions:
            if calendar not in state.calendars:
                raise status.of_rejected(calendar_rules.not_found(calendar))
        calendars = tuple(state.calendars[each].spec for each in exclusions)
        if request.schedules:
            tried = tuple(with_rules(state, one) for one in tried)
        if request.schedules and name:
            stored = require_job(state, name)
            edit = replace(stored.spec, schedules=tried, exclusions=exclusions, on_excluded=policy)
            edit = replace(edit, calendars=state.current_calendars(edit) or ())
            tried = moved_days.with_days_kept(state, stored, edit, now_ms).schedules
        response = job_pb2.PreviewFireTimesResponse()
        pace = self._slices.begin()
        for fire in await self._fires(tried, after_ms, count, anchor_ms):
            proto = response.fires.add(local_time=fire.local_time, dst_note=fire.dst_note)
            _convert.put_time(proto.time, fire.time_ms)
            found = excluded(exclusions, calendars, policy, fire.time_ms)
            if name and not request.schedules and (job := state.job(name)) is not None:
                proto.needs.extend(_needed(state, job, fire.time_ms, context.caller))
            await pace.pause_if_expired()
            if found is not None:
                proto.exclusion_note, proto.skipped = found.note, found.moved_to_ms is None
                _convert.put_time(proto.moved_to_time, found.moved_to_ms)
        if not tried and (job := state.job(name)) and (delay_ms := job.template.fixed_delay_ms):
            response.descriptions.append(f"with a fixed delay of {duration_text(delay_ms)}")
            if (run := chains.unstarted(state, name)) and run.due_time_ms > after_ms:
                proto = response.fires.add(local_time=utc_text(run.due_time_ms))
                _convert.put_time(proto.time, run.due_time_ms)
            response.warnings.append("each further time is known only when a run ends")
        for schedule in tried:
            response.descriptions.append(describe(schedule))
            response.warnings.extend(surprises(schedule))
        if response.fires and all(fire.skipped for fire in response.fires):
            last_ms = response.fires[-1].time.ToMilliseconds()
            response.warnings.append(
                all_excluded_warning(
                    tried,
                    anchor_ms=anchor_ms,
                    names=exclusions,
                    calendars=calendars,
                    policy=policy,
                    after_ms=last_ms,
                )
            )
        return response

    async def _fires(
        self, schedules: tuple[Schedule, ...], after_ms: int, count: int, anchor_ms: int
    ) -> list[Fire]:
        """Returns the next `count` times of all schedules together, in order.

        If several schedules have the same time, the entry from the first schedule is kept.
        """
        by_time: dict[int, Fire] = {}
        pace = self._slices.begin()
        for schedule in schedules:
            next_after_ms, found = after_ms, 0
            while found < count:
                fires = preview(schedule, next_after_ms, min(10, count - found), anchor_ms)
                if not fires:
                    break
                for fire in fires:
                    by_time.setdefault(fire.time_ms, fire)
                next_after_ms, found = fires[-1].time_ms, found + len(fires)
                await pace.pause_if_expired()
        return [by_time[time_ms] for time_ms in sorted(by_time)[:count]]
