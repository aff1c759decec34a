"""The immutable values that the client takes and returns.

Times are aware datetimes in UTC. The cluster sets fields marked "Output only", and ignores them in
requests. An enum's UNKNOWN stands for a value that is newer than this library.
"""

# The API reference lists the types in the order of these imports. The imports that look unused let
# `typing.get_type_hints` resolve the annotations of the types, which it looks up in this module.
# They are lazy, because building a dataclass is slow and most programs use only a few.
# ruff: noqa: F401, I001
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

lazy from tocsin._losses import Losses
lazy from tocsin._needs import JobTimes, Need
lazy from tocsin.calendar import OnExcluded, WideChangeProgress
lazy from tocsin.diagnostics import Advice, Problem
lazy from tocsin.params import Param
lazy from tocsin.schedule import Schedule
lazy from tocsin.types._enums import (
    OverlapPolicy,
    PauseCause,
    MisfirePolicy,
    AfterCondition,
    RunState,
    RunCause,
    ChainState,
    EventKind,
    AttemptOutcome,
    OccurrenceOutcome,
    AuditFaultKind,
    NodeRole,
    QueueKind,
)
lazy from tocsin.types._jobs import (
    RetryPolicy,
    After,
    Notify,
    Incident,
    Event,
    JobAlert,
    InferredSetting,
    Job,
    Applied,
)
lazy from tocsin.types._runs import (
    DismissalRecord,
    AttemptError,
    ProcessExit,
    AttemptDetails,
    Attempt,
    Part,
    Children,
    Run,
    RunChanges,
    ExportPage,
)
lazy from tocsin.types._recovery import HandledJob
lazy from tocsin.types._reconciling import ReconciledJob, Reconciliation
lazy from tocsin.types._undone import FailureCause, FailureCauses, FailureExample, UndoneWork
lazy from tocsin.types._repairs import (
    Dismissal,
    Dismissed,
    RepairPlan,
    RepairStep,
)
lazy from tocsin.types._chains import Chain, ChainStep
lazy from tocsin.types._history import ArchiveReach, JobChange
lazy from tocsin.types._batches import ItemResult, JobResult, Trigger, Backfill, WideChange
lazy from tocsin.types._queues import NamespacePause, RateLimit, Queue
lazy from tocsin.types._occurrences import (
    Fire,
    Preview,
    OccurrenceRange,
    AuditFault,
    OccurrenceResult,
    JobAudit,
    ExplanationStep,
    Explanation,
)
lazy from tocsin.types._workers import Fence, Host, WorkerInfo
lazy from tocsin.types._cluster import Member, Restored, Backup, ClusterStatus
lazy from tocsin.types._tzdata import (
    TzdataMember,
    TzdataStatus,
    TzdataMove,
    TzdataPlan,
    TzdataApplied,
)

__all__ = [
    "After",
    "AfterCondition",
    "Applied",
    "ArchiveReach",
    "Attempt",
    "AttemptDetails",
    "AttemptError",
    "AttemptOutcome",
    "AuditFault",
    "AuditFaultKind",
    "Backfill",
    "Backup",
    "Chain",
    "ChainState",
    "ChainStep",
    "Children",
    "ClusterStatus",
    "Dismissal",
    "DismissalRecord",
    "Dismissed",
    "Event",
    "EventKind",
    "Explanation",
    "ExplanationStep",
    "ExportPage",
    "FailureCause",
    "FailureCauses",
    "FailureExample",
    "Fence",
    "Fire",
    "HandledJob",
    "Host",
    "Incident",
    "InferredSetting",
    "ItemResult",
    "Job",
    "JobAlert",
    "JobAudit",
    "JobChange",
    "JobResult",
    "JobTimes",
    "Losses",
    "Member",
    "MisfirePolicy",
    "NamespacePause",
    "Need",
    "NodeRole",
    "Notify",
    "OccurrenceOutcome",
    "OccurrenceRange",
    "OccurrenceResult",
    "OverlapPolicy",
    "Part",
    "PauseCause",
    "Preview",
    "ProcessExit",
    "Queue",
    "QueueKind",
    "RateLimit",
    "ReconciledJob",
    "Reconciliation",
    "RepairPlan",
    "RepairStep",
    "Restored",
    "RetryPolicy",
    "Run",
    "RunCause",
    "RunChanges",
    "RunState",
    "Trigger",
    "TzdataApplied",
    "TzdataMember",
    "TzdataMove",
    "TzdataPlan",
    "TzdataStatus",
    "UndoneWork",
    "WideChange",
    "WorkerInfo",
]
