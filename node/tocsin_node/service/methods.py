"""One row per RPC: its effect, which node handles it, and who may call it. No others are served."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from tocsin_node.service.access import permission as p
from tocsin_node.service.access.caller import Role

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
    permission: p.Permission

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


_QUEUE_READER = p.per_item(Role.VIEWER, Role.WORKER, Role.MONITOR)

_ROWS = (
    Method("JobService/CreateJob", Effect.WRITE, Route.LEADER, p.editor(p.of_job)),
    Method("JobService/UpdateJob", Effect.WRITE, Route.LEADER, p.editor(p.of_job)),
    Method("JobService/GetJob", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_name)),
    Method("JobService/ListJobs", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_parent)),
    Method("JobService/DeleteJob", Effect.WRITE, Route.LEADER, p.editor(p.of_name)),
    Method("JobService/PauseJob", Effect.WRITE, Route.LEADER, p.operator(p.of_name)),
    Method("JobService/ResumeJob", Effect.WRITE, Route.LEADER, p.operator(p.of_name)),
    Method("JobService/TriggerJob", Effect.WRITE, Route.LEADER, p.operator(p.of_name)),
    Method("JobService/TriggerJobLater", Effect.WRITE, Route.LEADER, p.operator(p.of_name)),
    Method("JobService/TriggerJobs", Effect.WRITE, Route.LEADER, p.per_item(Role.OPERATOR)),
    Method(
        "JobService/StreamTriggers", Effect.WRITE, Route.LEADER_STREAM, p.per_item(Role.OPERATOR)
    ),
    Method(
        "JobService/PreviewFireTimes", Effect.READ, Route.LOCAL_IF_UNNAMED, p.viewer(p.of_preview)
    ),
    Method("JobService/ListOccurrences", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_name)),
    Method("JobService/AuditJobs", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_parent)),
    Method(
        "JobService/ExplainOccurrence", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_name)
    ),
    Method("JobService/ApplyJobs", Effect.WRITE, Route.LEADER, p.per_item(Role.EDITOR)),
    Method("JobService/BackfillJob", Effect.WRITE, Route.LEADER, p.operator(p.of_name)),
    Method("JobService/GetBackfill", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_name)),
    Method("JobService/CancelBackfill", Effect.WRITE, Route.LEADER, p.operator(p.of_name)),
    Method(
        "JobService/ListStalls",
        Effect.READ,
        Route.LOCAL_IF_STALE_OK,
        p.per_item(Role.VIEWER, Role.MONITOR),
    ),
    Method("JobService/MoveRuns", Effect.WRITE, Route.LEADER, p.operator(p.of_name)),
    Method("RunService/GetRun", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_run)),
    Method("RunService/ListRuns", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_parent)),
    Method("RunService/ExportRuns", Effect.READ, Route.LEADER, p.viewer(p.of_parent)),
    Method("RunService/CancelRuns", Effect.WRITE, Route.LEADER, p.operator(p.of_runs)),
    Method("RunService/RetryRuns", Effect.WRITE, Route.LEADER, p.operator(p.of_runs)),
    Method("RunService/WatchRuns", Effect.READ, Route.LOCAL, p.viewer(p.of_parent)),
    Method(
        "LogService/LocateLog",
        Effect.READ,
        Route.LOCAL_IF_STALE_OK,
        p.per_item(Role.OPERATOR, Role.WORKER),
    ),
    Method(
        "OverviewService/GetOverview", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_parent)
    ),
    Method(
        "OverviewService/GetForecast", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_parent)
    ),
    Method(
        "OverviewService/SearchJobs", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_parent)
    ),
    Method(
        "OverviewService/GetTimeline", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_name)
    ),
    Method(
        "OverviewService/GetJobGraph", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_name)
    ),
    Method(
        "OverviewService/GetChildGrid", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_name)
    ),
    Method("WorkerService/Session", Effect.WRITE, Route.LEADER_STREAM, p.per_item(Role.WORKER)),
    Method("WorkerService/ListWorkers", Effect.READ, Route.LEADER, _QUEUE_READER),
    Method("WorkerService/ListHosts", Effect.READ, Route.LEADER, _QUEUE_READER),
    Method("WorkerService/RemoveHost", Effect.WRITE, Route.LEADER, p.ADMIN),
    Method(
        "WorkerService/DrainWorker",
        Effect.WRITE,
        Route.LEADER,
        p.recorded_admin(lambda request: request.worker_id),
    ),
    Method("QueueService/ListQueues", Effect.READ, Route.LOCAL_IF_STALE_OK, _QUEUE_READER),
    Method("QueueService/GetQueue", Effect.READ, Route.LOCAL_IF_STALE_OK, _QUEUE_READER),
    Method("QueueService/UpdateQueue", Effect.WRITE, Route.LEADER, p.ADMIN),
    Method("QueueService/PauseQueue", Effect.WRITE, Route.LEADER, p.ADMIN),
    Method("QueueService/ResumeQueue", Effect.WRITE, Route.LEADER, p.ADMIN),
    Method("QueueService/DeleteQueue", Effect.WRITE, Route.LEADER, p.ADMIN),
    Method("UsageService/ListDemand", Effect.READ, Route.LOCAL_IF_STALE_OK, _QUEUE_READER),
    Method(
        "UsageService/ListUsage",
        Effect.READ,
        Route.LOCAL_IF_STALE_OK,
        p.per_item(Role.VIEWER, Role.MONITOR),
    ),
    Method("CalendarService/CreateCalendar", Effect.WRITE, Route.LEADER, p.editor(p.of_calendar)),
    Method("CalendarService/UpdateCalendar", Effect.WRITE, Route.LEADER, p.editor(p.of_calendar)),
    Method(
        "CalendarService/GetCalendar", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_name)
    ),
    Method(
        "CalendarService/ListCalendars", Effect.READ, Route.LOCAL_IF_STALE_OK, p.viewer(p.of_parent)
    ),
    Method("CalendarService/DeleteCalendar", Effect.WRITE, Route.LEADER, p.editor(p.of_name)),
    Method("CalendarService/PreviewCalendar", Effect.READ, Route.LEADER, p.viewer(p.of_name)),
    Method("FenceService/AdvanceFence", Effect.WRITE, Route.LEADER, p.per_item(Role.WORKER)),
    Method(
        "FenceService/GetFence",
        Effect.READ,
        Route.LOCAL_IF_STALE_OK,
        p.per_item(Role.VIEWER, Role.WORKER),
    ),
    Method("ClusterService/GetStatus", Effect.READ, Route.LOCAL, p.ANY_TOKEN),
    Method(
        "ClusterService/TransferLeadership",
        Effect.WRITE,
        Route.LEADER,
        p.recorded_admin(lambda request: request.target_id),
    ),
    Method("ClusterService/RequireSchema", Effect.READ, Route.LEADER, p.ANY_TOKEN),
    Method("ClusterService/ListEndpoints", Effect.READ, Route.LOCAL, p.ANY_TOKEN),
    Method("ClusterService/ListMembers", Effect.READ, Route.LEADER, p.MONITOR),
    Method("ClusterService/AddMember", Effect.WRITE, Route.LEADER, p.ADMIN),
    Method("ClusterService/RemoveMember", Effect.WRITE, Route.LEADER, p.ADMIN),
    Method("ClusterService/StreamSnapshot", Effect.READ, Route.LOCAL, p.BACKUP),
    Method(
        "ClusterService/TrustClock",
        Effect.WRITE,
        Route.LEADER,
        p.recorded_admin(lambda request: request.node_id),
    ),
    Method("ClusterService/GetDiagnostics", Effect.READ, Route.LOCAL, p.MONITOR),
    Method("ClusterService/GetTzdata", Effect.READ, Route.LEADER, p.MONITOR),
    Method("ClusterService/PreviewTzdata", Effect.READ, Route.LEADER, p.ADMIN),
    Method("ClusterService/ApplyTzdata", Effect.WRITE, Route.LEADER, p.recorded_admin()),
    Method("AccessService/WhoAmI", Effect.READ, Route.LOCAL, p.ANY_TOKEN),
    Method("AccessService/ApplyAccess", Effect.WRITE, Route.LEADER, p.ADMIN_OR_OWNER),
    Method("AccessService/ListAccess", Effect.READ, Route.LEADER, p.ADMIN_OR_OWNER),
    Method("AccessService/PlanAccess", Effect.READ, Route.LEADER, p.ADMIN),
    Method("AccessService/RevokeToken", Effect.WRITE, Route.LEADER, p.ADMIN_OR_OWNER),
    Method("AccessService/OpenSession", Effect.WRITE, Route.LEADER, p.ANY_TOKEN),
    Method("AccessService/CloseSession", Effect.WRITE, Route.LEADER, p.ANY_TOKEN),
    Method("AccessService/ListAccessEvents", Effect.READ, Route.LOCAL_IF_STALE_OK, p.ADMIN),
    Method("AccessService/SignIn", Effect.WRITE, Route.LEADER, p.PUBLIC),
    Method("AccessService/ListIssuers", Effect.READ, Route.LOCAL, p.ANY_TOKEN),
    Method("AccessService/ListSessions", Effect.READ, Route.LEADER, p.ADMIN),
    Method("AccessService/EndSessions", Effect.WRITE, Route.LEADER, p.ADMIN),
    Method("ShardService/AddShard", Effect.WRITE, Route.LEADER, p.recorded_admin()),
    Method(
        "ShardService/RemoveShard",
        Effect.WRITE,
        Route.LEADER,
        p.recorded_admin(lambda request: f"shard {request.id}"),
    ),
    Method("ShardService/ListShards", Effect.READ, Route.LOCAL, p.MONITOR),
    Method(
        "ShardService/MoveNamespaces",
        Effect.WRITE,
        Route.LEADER,
        p.recorded_admin(lambda request: f"to {request.target}: {' '.join(request.namespaces)}"),
    ),
    Method("ShardService/ListMoves", Effect.READ, Route.LEADER, p.MONITOR),
    Method(
        "ShardService/AbortMove",
        Effect.WRITE,
        Route.LEADER,
        p.recorded_admin(lambda request: f"move {request.id}"),
    ),
    Method("ShardService/PlanBalance", Effect.READ, Route.LEADER, p.MONITOR),
    Method("ShardService/GetDirectory", Effect.READ, Route.LOCAL, p.ANY_TOKEN),
)

METHODS: Mapping[str, Method] = {method.path: method for method in _ROWS}
