"""Applies an authenticated caller's command, and records its changes in the access log."""

from collections.abc import Callable, Iterable
from typing import Any

from tocsin_node.core import command as commands
from tocsin_node.core.access import AccessEvent, Actor
from tocsin_node.core.model import CHILD_MARK, manual_run_name
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.pipelines.backfill import Order
from tocsin_node.core.store.state import State

_ADMINISTRATIVE = (
    commands.ApplyAccess,
    commands.RevokeToken,
    commands.EndSessions,
    commands.RecordAction,
    commands.RemoveHost,
)
_ABOUT_RUNS = (commands.CancelRuns, commands.RetryRuns, commands.SweepRuns, commands.MoveRuns)
_DISMISSALS = (commands.DismissFailures, commands.DismissRuns)


def apply_as(
    state: State, actor: Actor, command: commands.Command, rule: Callable[[State, Any], Result]
) -> Result:
    """Applies a caller's command, and records its changes in the access log.

    The command is rejected if the caller's token is no longer active. The token may have expired or
    been revoked while the command was being replicated. The same holds for a handler's lease.
    """
    session = state.access.sign_ins.active(actor.token_id, state.time_ms)
    if not actor.is_root_token and session is None:
        token = state.access.tokens.get(actor.token_id)
        status = "revoked" if token is None else token.status(state.time_ms)
        if status != "active":
            return Rejected(Reason.UNAUTHENTICATED, f"token {actor.token_id} is {status}")
    if actor.run and state.leases.get(actor.run) != actor.lease_token:
        return Rejected(Reason.PERMISSION_DENIED, f"the lease on {actor.run} has ended")
    first = len(state.edits)
    result = rule(state, command)
    if len(state.edits) > first:
        state.edits[first:] = [edit._replace(actor=actor) for edit in state.edits[first:]]
    if isinstance(result, Applied) and not result.repeated:
        # Changes made by a namespace's owner are logged under that namespace, not as administrative
        # events. An owner therefore cannot push an admin's events out of the size-limited log.
        team = getattr(command, "by_owner", "")
        administrative = isinstance(command, _ADMINISTRATIVE) and not team
        ignores_needs = getattr(command, "ignore_needs", False)
        for target in _targets(state, command, result.value):
            state.access.append(
                AccessEvent(
                    state.access.last_sequence + 1,
                    state.index,
                    state.time_ms,
                    actor.principal,
                    actor.token_id,
                    actor.action + "/ignore-needs" * ignores_needs,
                    f"{team}/access: {target}" if team else target,
                    administrative,
                    session.display_name if session else "",
                    command.note if isinstance(command, _DISMISSALS) else "",
                    actor.run,
                ),
                state.schema,
            )
    return result


def _targets(state: State, command: commands.Command, value: Any) -> Iterable[str]:
    """Names what an applied command changed. Never includes a payload."""
    if isinstance(command, commands.TriggerJob):
        own = manual_run_name(command.name, command.request.id)
        is_kept = command.may_keep and value.name != own
        return [] if is_kept else [value.name]
    if isinstance(command, commands.UpdateRuns | commands.ReconcileRuns):
        # One event for the whole request, because a million would evict all others.
        return [command.name] if value.is_first_change else []
    if isinstance(command, commands.CancelKey):
        return list(value.names)
    if isinstance(command, commands.RepairRuns):
        return list(value)
    if isinstance(command, commands.DismissRuns):
        suffix = command.part and CHILD_MARK + command.part
        return [each.run + suffix for each in value]
    if isinstance(command, commands.ApplyAccess):
        return list(value)
    if isinstance(command, commands.CreateJobs) and isinstance(value, str):
        return command.names
    if isinstance(command, commands.ApplyJobs | commands.CreateJobs):
        jobs: list[Any] = [each.value for each in value if isinstance(each, Applied)]
        return [job.name for job in jobs]
    if isinstance(command, _ABOUT_RUNS):
        return [name for name in command.names if name in state.changed_runs]
    if isinstance(command, commands.PauseGate) and command.by_team:
        return [f"{command.name}/"]  # It counts toward the namespace's share of the log.
    if isinstance(command, commands.SetGate | commands.PauseGate | commands.DeleteGate):
        return [f"{command.kind} {command.name}"]
    if isinstance(command, commands.EndBackfill) and command.change in state.wide:
        return [Order.read(state.wide[command.change].subject).job]
    return [getattr(command, "name", "")]
