"""One row per RPC: whether it writes, and which node handles it. Unlisted RPCs are not served."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

PATH_PREFIX = "/tocsin.v1."


class Effect(Enum):
    """Whether a call can change anything. An interrupted write has an unknown outcome."""

    READ = auto()
    WRITE = auto()


class Route(Enum):
    """Which node handles a call."""

    LEADER = auto()  # a follower forwards the call
    LEADER_STREAM = auto()  # on a follower, the handler redirects the caller
    LOCAL = auto()  # the node that received the call
    LOCAL_IF_STALE_OK = auto()  # LOCAL if the request sets `stale_ok`, otherwise LEADER
    LOCAL_IF_UNNAMED = auto()  # LOCAL if the request names no stored job, otherwise LEADER


@dataclass(frozen=True, slots=True)
class Method:
    """One RPC, named `Service/Method`."""

    name: str
    effect: Effect
    route: Route

    @property
    def path(self) -> str:
        return PATH_PREFIX + self.name

    def is_local(self, request: Any) -> bool:
        """Whether any node may handle this request from its own state."""
        if self.route is Route.LOCAL_IF_STALE_OK:
            return bool(request.stale_ok)
        if self.route is Route.LOCAL_IF_UNNAMED:
            return not request.name
        return self.route is Route.LOCAL


_ROWS = (
    Method("JobService/CreateJob", Effect.WRITE, Route.LEADER),
    Method("JobService/UpdateJob", Effect.WRITE, Route.LEADER),
    Method("JobService/GetJob", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("JobService/ListJobs", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("JobService/DeleteJob", Effect.WRITE, Route.LEADER),
    Method("JobService/PauseJob", Effect.WRITE, Route.LEADER),
    Method("JobService/ResumeJob", Effect.WRITE, Route.LEADER),
    Method("JobService/TriggerJob", Effect.WRITE, Route.LEADER),
    Method("JobService/TriggerJobs", Effect.WRITE, Route.LEADER),
    Method("JobService/StreamTriggers", Effect.WRITE, Route.LEADER_STREAM),
    Method("JobService/PreviewFireTimes", Effect.READ, Route.LOCAL_IF_UNNAMED),
    Method("JobService/ListOccurrences", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("JobService/AuditJobs", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("JobService/ExplainOccurrence", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("JobService/ApplyJobs", Effect.WRITE, Route.LEADER),
    Method("JobService/BackfillJob", Effect.WRITE, Route.LEADER),
    Method("JobService/GetBackfill", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("JobService/CancelBackfill", Effect.WRITE, Route.LEADER),
    Method("RunService/GetRun", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("RunService/ListRuns", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("RunService/CancelRuns", Effect.WRITE, Route.LEADER),
    Method("RunService/RetryRuns", Effect.WRITE, Route.LEADER),
    Method("RunService/WatchRuns", Effect.READ, Route.LOCAL),
    Method("WorkerService/Session", Effect.WRITE, Route.LEADER_STREAM),
    Method("WorkerService/ListWorkers", Effect.READ, Route.LEADER),
    Method("WorkerService/DrainWorker", Effect.WRITE, Route.LEADER),
    Method("QueueService/ListQueues", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("QueueService/GetQueue", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("QueueService/UpdateQueue", Effect.WRITE, Route.LEADER),
    Method("QueueService/PauseQueue", Effect.WRITE, Route.LEADER),
    Method("QueueService/ResumeQueue", Effect.WRITE, Route.LEADER),
    Method("QueueService/DeleteQueue", Effect.WRITE, Route.LEADER),
    Method("CalendarService/CreateCalendar", Effect.WRITE, Route.LEADER),
    Method("CalendarService/UpdateCalendar", Effect.WRITE, Route.LEADER),
    Method("CalendarService/GetCalendar", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("CalendarService/ListCalendars", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("CalendarService/DeleteCalendar", Effect.WRITE, Route.LEADER),
    Method("CalendarService/PreviewCalendar", Effect.READ, Route.LEADER),
    Method("FenceService/AdvanceFence", Effect.WRITE, Route.LEADER),
    Method("FenceService/GetFence", Effect.READ, Route.LOCAL_IF_STALE_OK),
    Method("ClusterService/GetStatus", Effect.READ, Route.LOCAL),
    Method("ClusterService/TransferLeadership", Effect.WRITE, Route.LEADER),
    Method("ClusterService/StreamSnapshot", Effect.READ, Route.LOCAL),
    Method("ClusterService/TrustClock", Effect.WRITE, Route.LEADER),
    Method("ClusterService/GetTzdata", Effect.READ, Route.LEADER),
    Method("ClusterService/PreviewTzdata", Effect.READ, Route.LEADER),
    Method("ClusterService/ApplyTzdata", Effect.WRITE, Route.LEADER),
)

METHODS: Mapping[str, Method] = {method.path: method for method in _ROWS}
