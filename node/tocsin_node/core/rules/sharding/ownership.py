"""Rejects commands for a namespace that this shard does not own, or that is being moved.

The directory, which maps namespaces to shards, is used only to route calls. These checks are what
guarantees that only one shard changes a namespace.
"""

from collections.abc import Callable
from itertools import compress
from typing import Any

from msgspec.structs import replace

from tocsin_node.core import command as c
from tocsin_node.core.batch import Fires, Grants, Group
from tocsin_node.core.model import RunState, namespace_of
from tocsin_node.core.result import Reason, Rejected, Result
from tocsin_node.core.rules.sharding import touches
from tocsin_node.core.sharding import Phase
from tocsin_node.core.store.state import State

_FROZEN = (Phase.SEALED, Phase.RECEIVING)
# Commands that are rejected while a move has put the namespace in `Phase.QUIET`. In that phase, no
# job fires, no run starts, and no run is cancelled for missing its start deadline.
_STOPPED_BY_QUIET = (c.Fire, Fires, c.Grant, Grants, c.Lapse)


def refusal(state: State, namespace: str, *, even_if_quiet: bool = False) -> Rejected | None:
    """Why this shard cannot change a namespace now; None if it can."""
    sharding = state.sharding
    record = sharding.ownership.get(namespace)
    if record is not None and (
        record.phase in _FROZEN or (even_if_quiet and record.phase is Phase.QUIET)
    ):
        return moving(namespace)
    if sharding.owns(namespace):
        return None
    message = f"namespace {namespace} is not in shard {sharding.shard_id}"
    detail = {"namespace": namespace}
    if (shard := sharding.hint(namespace)) not in (None, sharding.shard_id):
        message, detail["shard"] = f"{message}; ask shard {shard}", str(shard)
    return Rejected(Reason.WRONG_SHARD, message, detail)


def moving(namespace: str) -> Rejected:
    message = f"namespace {namespace} is moving to another shard; retry"
    return Rejected(Reason.NAMESPACE_MOVING, message, {"namespace": namespace})


def command_refusal(state: State, command: c.Command) -> Rejected | None:
    """Rejects a whole command if any namespace that it touches is moving or not owned here.

    No item of a rejected batch is applied and its request id is not stored, so the caller can send
    the same request again.
    """
    is_stopped = isinstance(command, _STOPPED_BY_QUIET) or _starts_parent(state, command)
    for namespace in touches.namespaces(state, command):
        if (refused := refusal(state, namespace, even_if_quiet=is_stopped)) is not None:
            return refused
    return None


def _starts_parent(state: State, command: c.Command) -> bool:
    run = state.runs.get(command.run) if isinstance(command, c.AdvanceParent) else None
    return run is not None and run.state is not RunState.LEASED


def apply_group(
    state: State, group: Group, rule: Callable[[State, Any], list[Result]]
) -> list[Result]:
    """Applies a batch of similar commands, and returns a result for each.

    Commands for a namespace that is moving or that this shard does not own are rejected one by one.
    """
    is_stopped = isinstance(group, _STOPPED_BY_QUIET)
    find, active = state.sharding.ownership.get, Phase.ACTIVE
    refused = {
        namespace: rejected
        for namespace in touches.namespaces(state, group)
        if (record := find(namespace)) is None or record.phase is not active
        if (rejected := refusal(state, namespace, even_if_quiet=is_stopped)) is not None
    }
    if not refused:
        return rule(state, group)
    refusals = [refused.get(namespace_of(name)) for name in touches.names(state, group)]
    results = iter(rule(state, _only(group, [each is None for each in refusals])))
    return [next(results) if each is None else each for each in refusals]


def _only(group: Group, kept: list[bool]) -> Group:
    """Returns the group with only the items for which `kept` is True.

    Each list field of a group has one element per item, so all of them are filtered.
    """
    fields = ((name, getattr(group, name)) for name in group.__struct_fields__)
    columns = {name: list(compress(value, kept)) for name, value in fields if type(value) is list}
    return replace(group, **columns)
