"""The state machine: `apply_entry` is the only place where the replicated state changes.

It is deterministic and handles every command: a command is checked first, and then either changes
the state, or returns `Rejected` and changes nothing. Every transition of a run goes through here:

    PENDING ----Grant----> LEASED --Complete(SUCCEEDED)--> SUCCEEDED
       ^                     |----Complete(FAILED), Expire: attempts left ----> RETRY_WAIT
       |                     |----the same, none left or not retryable -------> FAILED
       '------Release--------|----any end but success, after CancelRuns ------> CANCELLED
    RETRY_WAIT --Grant--> LEASED          PENDING, RETRY_WAIT --CancelRuns--> CANCELLED
    PENDING, never granted --Lapse--> CANCELLED          FAILED, CANCELLED --RetryRuns--> PENDING
    PENDING, waiting for its needs --FailUnmet--> FAILED
    PENDING, a parent --AdvanceParent--> LEASED, without a lease --its last child ends--> any end

Rules read nothing from the host. Any value that depends on it arrives in the command.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from tocsin_node.core import schemas
from tocsin_node.core.batch import Fires, Grants, Group, MixedFires, Successes
from tocsin_node.core.cluster_records import Restored, Term, TimeBase
from tocsin_node.core.command import (
    AbortDeparture,
    ActivateArrival,
    AddShard,
    AdoptNamespace,
    AdvanceDeparture,
    AdvanceFence,
    AdvanceParent,
    AdvanceWide,
    ApplyAccess,
    ApplyJobs,
    BackfillRuns,
    BeginArrival,
    BeginBackfill,
    BeginDeparture,
    BeginExclusive,
    BeginIncarnation,
    BeginMove,
    BeginRepair,
    BeginTerm,
    BeginTzdata,
    CancelBackfills,
    CancelDeleted,
    CancelKey,
    CancelRuns,
    ClockBase,
    CloseQueue,
    CloseSession,
    Command,
    Complete,
    ConfirmRelayed,
    CopyChecked,
    CopyRows,
    CreateJob,
    CreateJobs,
    DeleteCalendar,
    DeleteGate,
    DeleteJob,
    DiscardArrival,
    DismissFailures,
    EnableAuth,
    EndBackfill,
    EndChildren,
    EndExclusive,
    EndSessions,
    EndWide,
    Expire,
    FailUnmet,
    Fire,
    FoundShard,
    Grant,
    HostsAbsent,
    JoinHost,
    KeepEvents,
    Lapse,
    LeaseUsed,
    MoveRuns,
    OpenQueue,
    OpenSession,
    PauseGate,
    PauseJob,
    PlaceNamespace,
    RaiseAlert,
    RaiseOverdue,
    RecordAction,
    RecordActivity,
    RecordOldWorkers,
    RelayEvents,
    Release,
    ReleaseRuns,
    RemoveHost,
    RepairTimes,
    ReplanJob,
    ReplanZones,
    ReportAlarms,
    ReportIncident,
    ReportMove,
    RerunTimes,
    RescheduleRun,
    ResumeJob,
    RetryRuns,
    RevokeToken,
    SaveCheckpoint,
    SendWithheld,
    SetByteLimits,
    SetCalendar,
    SetGate,
    SetShardState,
    SettleJob,
    SetZones,
    SignIn,
    SkipHandled,
    StagePiece,
    SweepRuns,
    SwitchTimeouts,
    TriggerJob,
    UpdateJob,
    UpdateRuns,
    UseSchema,
    VerifyArrival,
)
from tocsin_node.core.fastpath.jobs import create_jobs
from tocsin_node.core.model import release_order
from tocsin_node.core.moving import arrivals, departures
from tocsin_node.core.moving import home as move_records
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules import (
    access,
    access_log,
    alerts,
    bulk,
    calendars,
    checks,
    describe,
    eviction,
    handled,
    hosts,
    incidents,
    jobs,
    keyed,
    late_events,
    limits,
    needs,
    notifications,
    occurrences,
    overdue,
    parents,
    repairs,
    reruns,
    reschedule,
    restores,
    runs,
    sign_ins,
    stranded,
    unrepaired,
    updating,
    zones,
)
from tocsin_node.core.rules import backfill as backfills
from tocsin_node.core.rules import fence as fences
from tocsin_node.core.rules.sharding import (
    anchors,
    copies,
    exclusive,
    old_workers,
    ownership,
    placement,
    relay,
    removed_logs,
    shards,
    ties,
)
from tocsin_node.core.store.results import begin_results
from tocsin_node.core.store.state import State

# From this schema on, the state stores time zone rules. Once `state.tzdata` has a value, a new
# leader then leaves it alone, and only the `BeginTzdata` command changes it.
_KEEPS_RULES = SetZones.schema
IN_FLIGHT_MAX = 1_000  # the most names of leased runs that a `Restored` record lists


def apply_entry(
    state: State, index: int, stamp_ms: int, commands: Sequence[Command | Group]
) -> list[Result]:
    """Applies the commands of one log entry, in order.

    Args:
        index: the entry's Raft log index. The shard's index offset is added to it to give
            `state.index`, which is also the fencing token of every grant in the entry.
        stamp_ms: the leader's cluster time when it wrote the entry, UTC milliseconds.

    Returns:
        One result for each command. `state.changed_runs` and `changed_jobs` then name what changed.
    """
    sharding = state.sharding
    index += sharding.index_offset
    assert index > state.index, f"entry {index} is not newer than {state.index}"
    if state.restored is not None:
        restores.correct_time(state, stamp_ms)
    state.begin_entry(index, stamp_ms)
    results: list[Result] = []
    for command in commands:
        try:
            if isinstance(command, Group):
                rule = _GROUP_HANDLERS[type(command)]
                if sharding.shards:
                    results += ownership.apply_group(state, command, rule)
                else:
                    results += rule(state, command)
            elif sharding.shards and (refused := _shard_refusal(state, command)) is not None:
                results.append(refused)
            elif (key := getattr(command, "request", None)) is not None and key.actor is not None:
                results.append(
                    access_log.apply_as(state, key.actor, command, _HANDLERS[type(command)])
                )
            else:
                results.append(_HANDLERS[type(command)](state, command))
        except Exception as error:
            what = describe.summary(describe.kind(command), describe.subjects(state, command))
            error.add_note(f"the command is {what}")
            raise
    eviction.evict_runs(state)
    eviction.evict_outputs(state)
    if state.schema >= schemas.FENCES_EXPIRE_EACH_ENTRY:
        state.fences.drop_expired(state.time_ms)
    state.end_entry()
    return results


def refusal(state: State, command: Command) -> Rejected | None:
    """Returns the rejection that a command would get in the current state, or None.

    It changes nothing. The leader calls it before proposing, so that a request that is sure to fail
    takes no log space. A command that passes is checked again when it is applied.
    """
    if state.sharding.shards and (refused := _shard_refusal(state, command)) is not None:
        return refused
    if (key := getattr(command, "request", None)) is not None:
        known = checks.known_request(state, key, {}, getattr(command, "name", ""))
        if known is not None:
            return known if isinstance(known, Rejected) else None
    check = _CHECKS.get(type(command))
    return check(state, command) if check is not None else None


def _shard_refusal(state: State, command: Command) -> Rejected | None:
    """Returns why this shard must reject a command; None if it may apply the command.

    Callers check this before they look up the request id, because even a repeated request must be
    answered by the shard that currently owns its namespace.
    """
    return (
        ownership.command_refusal(state, command)
        or ties.batch_refusal(state, command)
        or anchors.gate_refusal(state, command)
        or placement.first_write_refusal(state, command)
    )


def _use_schema(state: State, command: UseSchema) -> Result:
    if state.schema < schemas.STORED_RESULTS <= command.level:
        begin_results(state)
    state.schema = max(state.schema, command.level)
    return Applied()


def _set_byte_limits(state: State, command: SetByteLimits) -> Result:
    state.byte_limits = command.limits
    return Applied()


def _record_activity(state: State, command: RecordActivity) -> Result:
    uses = state.access.token_uses
    for id_, time_ms in command.token_uses:
        if (token := state.access.tokens.get(id_)) is not None and not token.parent:
            uses[id_] = max(uses.get(id_, 0), min(time_ms, state.time_ms))
    state.backup_time_ms = max(state.backup_time_ms, min(command.backup_time_ms, state.time_ms))
    return Applied()


def _begin_term(state: State, command: BeginTerm) -> Result:
    if command.term > state.term:  # otherwise this repeats an applied command
        state.begin_term(Term(command.term, state.index, state.time_ms, command.node_id))
    state.limits = command.limits
    state.base = TimeBase(command.clock_source, "", 0, state.index, state.time_ms)
    if state.schema < _KEEPS_RULES or not state.tzdata:
        # Existing jobs were planned with the newest tzdata release that any leader has had, so a
        # leader with an older release must not lower `state.tzdata`.
        state.tzdata = max(state.tzdata, command.tzdata, key=release_order)
    return Applied()


def _clock_base(state: State, command: ClockBase) -> Result:
    state.base = TimeBase(
        command.source, command.node_id, command.forward_ms, state.index, state.time_ms
    )
    return Applied()


def _begin_incarnation(state: State, command: BeginIncarnation) -> Result:
    if command.incarnation == state.incarnation:
        return Applied(repeated=True)
    if command.before != state.incarnation:
        return Rejected(
            Reason.STALE_PLAN, f"the cluster incarnation is {state.incarnation or 'not set yet'}"
        )
    state.incarnation = command.incarnation
    if command.restored:
        access.suspend_tokens(state)
        # Sort the leases, because a replica that loaded a snapshot stores them in another order.
        held = tuple(sorted(state.leases))
        state.restored = Restored(state.index, state.time_ms, len(held), held[:IN_FLIGHT_MAX])
        for name in held:
            runs.end_lease(state, state.runs[name], "the cluster was restored from a backup")
    return Applied()


_HANDLERS: dict[type[Command], Callable[[State, Any], Result]] = {
    BeginTerm: _begin_term,
    CreateJob: jobs.create_job,
    UpdateJob: jobs.update_job,
    DeleteJob: jobs.delete_job,
    PauseJob: jobs.pause_job,
    ResumeJob: jobs.resume_job,
    TriggerJob: jobs.trigger_job,
    Fire: occurrences.fire,
    CancelRuns: runs.cancel_runs,
    CancelKey: keyed.cancel_key,
    Grant: runs.grant,
    Complete: runs.complete,
    Release: runs.release,
    Expire: runs.expire,
    Lapse: runs.lapse,
    AdvanceFence: fences.advance,
    RetryRuns: runs.retry_runs,
    MoveRuns: stranded.move_runs,
    UpdateRuns: updating.update_runs,
    DismissFailures: unrepaired.dismiss,
    SkipHandled: handled.skip,
    RescheduleRun: reschedule.reschedule_run,
    AdvanceParent: parents.advance,
    EndChildren: parents.end_children,
    JoinHost: hosts.join,
    HostsAbsent: hosts.mark_absent,
    RemoveHost: hosts.remove,
    ReleaseRuns: needs.release_runs,
    SwitchTimeouts: needs.switch_timeouts,
    FailUnmet: runs.fail_unmet,
    RerunTimes: reruns.rerun_times,
    SweepRuns: runs.sweep_runs,
    CancelDeleted: jobs.cancel_deleted,
    SettleJob: occurrences.settle_job,
    SetGate: limits.set_gate,
    PauseGate: limits.pause_gate,
    DeleteGate: limits.delete_gate,
    SaveCheckpoint: runs.save_checkpoint,
    LeaseUsed: runs.lease_used,
    RaiseAlert: alerts.raise_alert,
    RaiseOverdue: overdue.raise_overdue,
    ReportAlarms: notifications.report_alarms,
    ReportIncident: incidents.report,
    SendWithheld: late_events.send,
    SetByteLimits: _set_byte_limits,
    UseSchema: _use_schema,
    BeginIncarnation: _begin_incarnation,
    ApplyJobs: jobs.apply_jobs,
    CreateJobs: create_jobs,
    SetCalendar: calendars.set_calendar,
    DeleteCalendar: calendars.delete_calendar,
    ReplanJob: jobs.replan_job,
    AdvanceWide: bulk.advance,
    EndWide: bulk.end,
    SetZones: zones.set_zones,
    BeginTzdata: zones.begin_tzdata,
    ReplanZones: jobs.replan_zones,
    ClockBase: _clock_base,
    BeginBackfill: backfills.begin_backfill,
    BackfillRuns: backfills.backfill_runs,
    EndBackfill: backfills.end_backfill,
    CancelBackfills: backfills.cancel_backfills,
    BeginRepair: repairs.begin_repair,
    RepairTimes: repairs.repair_times,
    EnableAuth: access.enable_auth,
    ApplyAccess: access.apply_access,
    RevokeToken: access.revoke_token,
    OpenSession: access.open_session,
    CloseSession: access.close_session,
    SignIn: sign_ins.sign_in,
    EndSessions: sign_ins.end_sessions,
    RecordAction: lambda state, command: Applied(),
    RecordActivity: _record_activity,
    AddShard: shards.add_shard,
    SetShardState: shards.set_shard_state,
    FoundShard: shards.found_shard,
    KeepEvents: removed_logs.keep_events,
    PlaceNamespace: placement.place_namespace,
    AdoptNamespace: placement.adopt_namespace,
    CloseQueue: anchors.close_queue,
    OpenQueue: anchors.open_queue,
    BeginExclusive: exclusive.begin,
    EndExclusive: exclusive.end,
    BeginMove: move_records.begin,
    ReportMove: move_records.report,
    BeginDeparture: departures.begin,
    AdvanceDeparture: departures.advance,
    AbortDeparture: departures.abort,
    BeginArrival: arrivals.begin,
    StagePiece: arrivals.stage,
    VerifyArrival: arrivals.verify,
    ActivateArrival: arrivals.activate,
    DiscardArrival: arrivals.discard,
    RecordOldWorkers: old_workers.record_old_workers,
    CopyRows: copies.copy_rows,
    CopyChecked: copies.copy_checked,
    RelayEvents: relay.receive,
    ConfirmRelayed: relay.confirm,
}

# The checks that `refusal` runs before a command is proposed. They are safe to run early, because
# they do not depend on other commands in the same log entry.
_CHECKS: dict[type[Command], Callable[[State, Any], Rejected | None]] = {
    ApplyAccess: access.cannot_apply,
    RevokeToken: access.cannot_revoke,
    BeginBackfill: backfills.cannot_begin,
    CreateJob: jobs.cannot_create,
    DeleteJob: jobs.cannot_delete,
    TriggerJob: jobs.cannot_trigger,
    RescheduleRun: reschedule.cannot_reschedule,
    SetGate: limits.cannot_set_gate,
    PauseGate: limits.cannot_set_gate,
    DeleteGate: limits.cannot_delete_gate,
    SetCalendar: calendars.set_refusal,
    DeleteCalendar: calendars.delete_refusal,
    AdvanceFence: fences.refusal,
    RemoveHost: hosts.cannot_remove,
}

_GROUP_HANDLERS: dict[type[Group], Callable[[State, Any], list[Result]]] = {
    Fires: occurrences.fire_all,
    MixedFires: occurrences.fire_all,
    Grants: runs.grant_all,
    Successes: runs.succeed_all,
}
