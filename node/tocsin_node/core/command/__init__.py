"""The commands that a log entry can hold, and their encoding.

A command is a decision of the leader. It carries every value that depends on the host, such as the
time, and names what it was based on (a version, mark or token), so that a rule can reject it if
that has changed. Tags and field order are the stored format: append fields, and never reuse a tag.
A replica that meets an unknown tag must stop.
"""

# ruff: noqa: F401  # every command and record is imported from here

import functools
import hashlib
import operator
from types import LazyImportType
from typing import TYPE_CHECKING

import msgspec

from tocsin_node.core import schemas
from tocsin_node.core.command.access import (
    ApplyAccess,
    CloseSession,
    EnableAuth,
    EndSessions,
    OpenSession,
    RecordAction,
    RevokeToken,
    SignIn,
)
from tocsin_node.core.command.base import NOTIFY_SCHEMA, Behind, Command, Decision, Plan, RequestKey
from tocsin_node.core.command.bulk import (
    AdvanceWide,
    BackfillRuns,
    BeginBackfill,
    BeginRepair,
    BeginTzdata,
    CancelBackfills,
    ContinueRepair,
    DeleteCalendar,
    EndBackfill,
    EndWide,
    RepairTimes,
    ReplanJob,
    ReplanZones,
    RerunTimes,
    SetCalendar,
    SetZones,
)
from tocsin_node.core.command.cluster import (
    BeginIncarnation,
    BeginTerm,
    ClockBase,
    DeleteGate,
    HostsAbsent,
    JoinHost,
    PauseGate,
    RemoveHost,
    ReportAlarms,
    ReportIncident,
    ReportProblems,
    SendWithheld,
    SetByteLimits,
    SetGate,
    UseSchema,
)
from tocsin_node.core.command.jobs import (
    ApplyJobs,
    CancelDeleted,
    CancelKey,
    CreateJob,
    CreateJobs,
    DeleteJob,
    EraseHistory,
    Fire,
    KeepLostJob,
    PauseJob,
    RaiseAlert,
    RaiseOverdue,
    RenewChain,
    RestoredJob,
    ResumeJob,
    SettleJob,
    SkipHandled,
    TriggerJob,
    UpdateJob,
)
from tocsin_node.core.command.runs import (
    AdvanceFence,
    AdvanceParent,
    CancelRuns,
    Complete,
    CountedTimes,
    DismissFailures,
    DismissRuns,
    EndChildren,
    EraseUnlisted,
    Expire,
    FailUnmet,
    FollowEdit,
    Grant,
    Lapse,
    LeaseUsed,
    MoveRuns,
    NeededTimes,
    ReconcileRuns,
    Release,
    ReleaseRuns,
    RepairRuns,
    RescheduleRun,
    RetryRuns,
    SaveCheckpoint,
    SetAside,
    SplitPeriod,
    SweepRuns,
    SwitchTimeouts,
    UpdateRuns,
)
from tocsin_node.core.command.shards import (
    AbortDeparture,
    ActivateArrival,
    AddShard,
    AdoptNamespace,
    AdvanceDeparture,
    BeginArrival,
    BeginDeparture,
    BeginExclusive,
    BeginMove,
    CloseQueue,
    ConfirmRelayed,
    CopyChecked,
    CopyRows,
    DiscardArrival,
    EndExclusive,
    FoundShard,
    KeepEvents,
    OpenQueue,
    PlaceNamespace,
    RecordActivity,
    RecordOldWorkers,
    RelayEvents,
    ReportMove,
    SetShardState,
    ShardCommand,
    StagePiece,
    VerifyArrival,
)
from tocsin_node.core.compat import required_schema, trimmed
from tocsin_node.core.model import JobSpec

SCHEMA = 14  # the newest command schema that this release supports


class UnknownCommand(msgspec.ValidationError):
    """The log holds a command of a newer release, which this replica cannot apply."""


if TYPE_CHECKING:
    AnyCommand = Command
else:
    # The decoder needs a union. It consists of the commands imported above that have a tag.
    _imported = [
        each.resolve() if isinstance(each, LazyImportType) else each  # PYTHON_LAZY_IMPORTS=all
        for each in list(globals().values())
    ]
    _kinds = [
        each
        for each in _imported
        if isinstance(each, type) and issubclass(each, Command)
        if each.__struct_config__.tag is not None
    ]
    AnyCommand = functools.reduce(operator.or_, _kinds)


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyCommand] = msgspec.msgpack.Decoder(AnyCommand)
_spec_decoder = msgspec.msgpack.Decoder(JobSpec)


def encode(command: Command) -> bytes:
    return _encoder.encode(trimmed(command))


def decode(data: bytes) -> AnyCommand:
    """Reads a command.

    Raises:
        UnknownCommand: a newer release wrote it; stop the node.
        msgspec.DecodeError: the bytes are damaged; stop the node.
    """
    try:
        command = _decoder.decode(data)
    except msgspec.ValidationError as error:
        raise UnknownCommand(
            f"the log contains a command unknown to this release ({error}): a newer release "
            "wrote it; upgrade this node"
        ) from error
    check_schema(command)
    return command


def encode_definition(spec: JobSpec) -> bytes:
    """Encodes a job definition for `CreateJobs`.

    Equal definitions give equal bytes, so the bytes can serve as a cache key.
    """
    return _encoder.encode(trimmed(spec))


def decode_definition(data: bytes) -> JobSpec:
    """Reads what `encode_definition` wrote; raises msgspec.DecodeError."""
    return _spec_decoder.decode(data)


def schema_needed(command: Command) -> int:
    """The schema that the cluster must use before this command may be proposed."""
    needed = max(command.schema, required_schema(command))
    if isinstance(command, CreateJobs):
        specs = [decode_definition(each) for each in command.definitions]
        return max(needed, required_schema(specs))
    return needed


def check_schema(command: Command) -> None:
    """Raises UnknownCommand if the command enables a schema that this release lacks."""
    if isinstance(command, UseSchema) and command.level > SCHEMA:
        raise UnknownCommand(
            f"the cluster uses command schema {command.level}, but this release supports up to "
            f"{SCHEMA}; upgrade this node"
        )


def digest(*parts: object) -> bytes:
    """Hashes a request's body, to tell a retry from a different request with the same id."""
    return hashlib.blake2b(_encoder.encode(trimmed(parts)), digest_size=16).digest()
