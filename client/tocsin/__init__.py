"""Tocsin: schedule jobs that run late rather than never.

`Client` and `AsyncClient` manage jobs and follow runs. `Worker` runs handlers. The other names are
the values and exceptions that they use.
"""

import importlib
import os
import typing

if typing.TYPE_CHECKING:
    from tocsin._log_chunk import LogChunk
    from tocsin.calendar import (
        Calendar,
        CalendarApplied,
        CalendarDates,
        CalendarPreview,
        CalendarStretch,
        CalendarWindow,
        OnExcluded,
        Weekday,
        WideChangeProgress,
    )
    from tocsin.client import AsyncClient, Client
    from tocsin.client._triggered import (
        AsyncTriggeredRun,
        AsyncTriggeredRuns,
        TriggeredRun,
        TriggeredRuns,
    )
    from tocsin.context import Context, current
    from tocsin.errors import (
        AlreadyExists,
        ApiError,
        AttemptFailed,
        Cancelled,
        ConfigError,
        Conflict,
        ControlFlow,
        DeadlineExceeded,
        Draining,
        FailedPrecondition,
        Fenced,
        InvalidArgument,
        LeaseLost,
        NoLeader,
        NotAHandler,
        NotAllowed,
        NotFound,
        OutcomeUnknown,
        Overloaded,
        Permanent,
        RetryLater,
        RevisionCompacted,
        RunFailed,
        SyncError,
        TimedOut,
        TocsinError,
        Unavailable,
        WaitTimeout,
    )
    from tocsin.params import Param, ParamType
    from tocsin.schedule import At, Cron, DstFold, DstGap, Every, Schedule
    from tocsin.sync_report import SyncReport
    from tocsin.types import (
        After,
        AfterCondition,
        Applied,
        ArchiveReach,
        Attempt,
        AttemptDetails,
        AttemptError,
        AttemptOutcome,
        AuditFault,
        AuditFaultKind,
        Backfill,
        Backup,
        Children,
        ClusterStatus,
        Event,
        EventKind,
        Explanation,
        ExplanationStep,
        ExportPage,
        Fence,
        Fire,
        HandledJob,
        Host,
        Incident,
        ItemResult,
        Job,
        JobAlert,
        JobAudit,
        JobChange,
        JobRepair,
        JobResult,
        JobTimes,
        Member,
        MisfirePolicy,
        Need,
        NodeRole,
        Notify,
        OccurrenceOutcome,
        OccurrenceRange,
        OccurrenceResult,
        OverlapPolicy,
        Part,
        PauseCause,
        Preview,
        ProcessExit,
        Queue,
        QueueKind,
        RateLimit,
        Repair,
        RepairProblem,
        Restored,
        RetryPolicy,
        Run,
        RunCause,
        RunChanges,
        RunState,
        RunUpdate,
        Trigger,
        TzdataApplied,
        TzdataMember,
        TzdataMove,
        TzdataPlan,
        TzdataStatus,
        WideChange,
        WorkerInfo,
    )
    from tocsin.worker import JobFunction, Retry, Worker

__all__ = [
    "After",
    "AfterCondition",
    "AlreadyExists",
    "ApiError",
    "Applied",
    "ArchiveReach",
    "AsyncClient",
    "AsyncTriggeredRun",
    "AsyncTriggeredRuns",
    "At",
    "Attempt",
    "AttemptDetails",
    "AttemptError",
    "AttemptFailed",
    "AttemptOutcome",
    "AuditFault",
    "AuditFaultKind",
    "Backfill",
    "Backup",
    "Calendar",
    "CalendarApplied",
    "CalendarDates",
    "CalendarPreview",
    "CalendarStretch",
    "CalendarWindow",
    "Cancelled",
    "Children",
    "Client",
    "ClusterStatus",
    "ConfigError",
    "Conflict",
    "Context",
    "ControlFlow",
    "Cron",
    "DeadlineExceeded",
    "Draining",
    "DstFold",
    "DstGap",
    "Event",
    "EventKind",
    "Every",
    "Explanation",
    "ExplanationStep",
    "ExportPage",
    "FailedPrecondition",
    "Fence",
    "Fenced",
    "Fire",
    "HandledJob",
    "Host",
    "Incident",
    "InvalidArgument",
    "ItemResult",
    "Job",
    "JobAlert",
    "JobAudit",
    "JobChange",
    "JobFunction",
    "JobRepair",
    "JobResult",
    "JobTimes",
    "LeaseLost",
    "LogChunk",
    "Member",
    "MisfirePolicy",
    "Need",
    "NoLeader",
    "NodeRole",
    "NotAHandler",
    "NotAllowed",
    "NotFound",
    "Notify",
    "OccurrenceOutcome",
    "OccurrenceRange",
    "OccurrenceResult",
    "OnExcluded",
    "OutcomeUnknown",
    "OverlapPolicy",
    "Overloaded",
    "Param",
    "ParamType",
    "Part",
    "PauseCause",
    "Permanent",
    "Preview",
    "ProcessExit",
    "Queue",
    "QueueKind",
    "RateLimit",
    "Repair",
    "RepairProblem",
    "Restored",
    "Retry",
    "RetryLater",
    "RetryPolicy",
    "RevisionCompacted",
    "Run",
    "RunCause",
    "RunChanges",
    "RunFailed",
    "RunState",
    "RunUpdate",
    "Schedule",
    "SyncError",
    "SyncReport",
    "TimedOut",
    "TocsinError",
    "Trigger",
    "TriggeredRun",
    "TriggeredRuns",
    "TzdataApplied",
    "TzdataMember",
    "TzdataMove",
    "TzdataPlan",
    "TzdataStatus",
    "Unavailable",
    "WaitTimeout",
    "Weekday",
    "WideChange",
    "WideChangeProgress",
    "Worker",
    "WorkerInfo",
    "current",
]

# gRPC logs to stderr whenever a node disconnects; callers get those failures as exceptions anyway.
# It reads this variable when it is imported, so set it before any submodule loads.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
# gRPC's fork handlers restart its threads in the child, where they abort at random. Without the
# handlers, a child that makes no calls, such as one in a process pool, is safe.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

# Names are imported on first use, so that `tocsin --help` does not load gRPC. Cheapest first.
_MODULES = (
    "_log_chunk",
    "schedule",
    "calendar",
    "params",
    "types",
    "errors",
    "sync_report",
    "context",
    "client",
    "client._triggered",
    "worker",
)

if not typing.TYPE_CHECKING:  # type checkers would otherwise accept any name

    def __getattr__(name: str) -> object:
        if name in __all__:
            for source in _MODULES:
                module = importlib.import_module(f"tocsin.{source}")
                if hasattr(module, name):
                    return globals().setdefault(name, getattr(module, name))
        elif name.isidentifier() and not name.startswith("_"):
            try:  # `import tocsin` is enough to use a submodule such as `tocsin.errors`
                return importlib.import_module(f"tocsin.{name}")
            except ModuleNotFoundError as error:
                if error.name != f"tocsin.{name}":
                    raise
        raise AttributeError(f"module 'tocsin' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
