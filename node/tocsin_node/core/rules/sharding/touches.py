"""Declares which namespaces each command reads or changes, for the checks in ownership.py.

Every command needs an entry in `NAMES`, except a `ShardCommand`, whose own rule checks whether this
shard may apply it.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from tocsin_node.core import command as c
from tocsin_node.core.batch import Fires, Grants, Group, MixedFires, Successes
from tocsin_node.core.model import ScopeKind, WideKind, namespace_of
from tocsin_node.core.store.state import State

# A function that returns the names of the jobs, runs, calendars or namespaces that a command
# touches. Each name begins with its namespace.
_Names = Callable[[State, Any], Sequence[str]]


def namespaces(state: State, command: c.Command | Group) -> Collection[str]:
    """The namespaces that a command touches, in the same order on every replica."""
    found = names(state, command)
    may_be_one = len(found) > 1 and namespace_of(found[0]) == namespace_of(found[-1])
    if may_be_one and namespace_of(min(found)) == namespace_of(max(found)):
        # Names begin with their namespace. The first and last name in sort order have the same
        # namespace, so all the names do, and one name is enough.
        found = found[:1]
    return dict.fromkeys([name.partition("/")[0] for name in found])


def names(state: State, command: c.Command | Group) -> Sequence[str]:
    """The names that a command touches. For a `Group` of commands, there is one name per item."""
    return () if isinstance(command, c.ShardCommand) else NAMES[type(command)](state, command)


def _gate(state: State, command: c.SetGate | c.PauseGate | c.DeleteGate) -> Sequence[str]:
    return [command.name] if command.kind is ScopeKind.NAMESPACE else ()


def _bulk_operation(state: State, command: c.AdvanceWide) -> Sequence[str]:
    """Returns the operation's subject, which begins with the name of its calendar or job."""
    change = state.wide_active.get(command.change)
    return () if change is None or change.kind is WideKind.TZDATA else [change.subject]


def _backfill(state: State, command: c.BeginBackfill) -> Sequence[str]:
    return [command.name, *(part.job for part in command.rerun)]


def _batch(state: State, command: c.ApplyJobs) -> Sequence[str]:
    return [item.name for item in command.items if not isinstance(item, str)]


def _rows(read: _Names, *kinds: type) -> dict[type, _Names]:
    return dict.fromkeys(kinds, read)


NAMES: dict[type, _Names] = {
    **_rows(
        lambda state, command: [command.name],
        *(c.CreateJob, c.UpdateJob, c.DeleteJob, c.PauseJob, c.ResumeJob, c.TriggerJob),
        *(c.Fire, c.SettleJob, c.ReplanJob, c.ReplanZones, c.RaiseAlert, c.RaiseOverdue),
        *(c.SetCalendar, c.DeleteCalendar, c.RescheduleRun, c.DismissFailures, c.CancelKey),
        *(c.UpdateRuns, c.ReconcileRuns, c.SkipHandled, c.EraseHistory, c.RenewChain),
        c.KeepLostJob,
        *(c.RepairRuns, c.DismissRuns, c.FollowEdit, c.SplitPeriod, c.EraseUnlisted),
    ),
    **_rows(
        lambda state, command: [command.run],
        *(c.Grant, c.Complete, c.Release, c.Expire, c.Lapse, c.LeaseUsed, c.SaveCheckpoint),
        *(c.AdvanceFence, c.AdvanceParent, c.FailUnmet, c.SetAside),
    ),
    **_rows(
        lambda state, command: command.names,
        *(c.CreateJobs, c.CancelRuns, c.RetryRuns, c.MoveRuns, c.SweepRuns, Fires, MixedFires),
    ),
    **_rows(lambda state, command: command.runs, c.EndChildren, Grants, Successes),
    **_rows(lambda state, command: command.runs, c.ReleaseRuns, c.SwitchTimeouts),
    **_rows(lambda state, command: [command.job], c.CancelDeleted, c.RerunTimes, c.RepairTimes),
    c.ContinueRepair: lambda state, command: [command.job],
    **_rows(_gate, c.SetGate, c.PauseGate, c.DeleteGate),
    **_rows(_bulk_operation, c.AdvanceWide, c.EndWide, c.BackfillRuns, c.EndBackfill),
    c.BeginBackfill: _backfill,
    c.BeginRepair: lambda state, command: [
        *(part.job for part in command.jobs),
        *command.runs,
        *(job for job, _, _ in command.after_times),
    ],
    c.CancelBackfills: lambda state, command: [command.name, *command.downstream],
    c.ApplyJobs: _batch,
    c.SendWithheld: lambda state, command: [command.job] if command.job else (),
    c.ReportIncident: lambda state, command: [namespace for namespace, _ in command.parts],
    # A shard does not own the namespace of its copy of a subscription.
    c.ReportProblems: lambda state, command: (
        [command.subscription] if command.subscription in state.jobs else ()
    ),
    # These commands touch no namespace, because they concern the shard as a whole.
    **_rows(
        lambda state, command: (),
        *(c.BeginTerm, c.ClockBase, c.UseSchema, c.SetByteLimits, c.BeginIncarnation),
        *(c.SetZones, c.BeginTzdata, c.ReportAlarms, c.JoinHost, c.HostsAbsent, c.RemoveHost),
        *(c.EnableAuth, c.ApplyAccess, c.RevokeToken, c.OpenSession, c.CloseSession),
        *(c.SignIn, c.EndSessions, c.RecordAction),
    ),
}
