"""Describes commands to an operator, without their payloads."""

from collections.abc import Sequence

from tocsin_node.core.batch import Fires, Grants, Group, MixedFires, Successes
from tocsin_node.core.command import Command
from tocsin_node.core.rules.sharding import touches
from tocsin_node.core.store.state import State

_GROUPED: dict[type, str] = {
    Fires: "Fire",
    MixedFires: "Fire",
    Grants: "Grant",
    Successes: "Complete",
}


def kind(command: Command | Group) -> str:
    return _GROUPED.get(type(command), type(command).__name__)


def subjects(state: State, command: Command | Group) -> Sequence[str]:
    """The names of the jobs, runs, calendars, queues or hosts that a command is about."""
    name = getattr(command, "name", "")
    return touches.names(state, command) or ([name] if name else [])


def summary(kind: str, names: Sequence[str], shown: int = 10) -> str:
    more = f" and {len(names) - shown} more" if len(names) > shown else ""
    return f"{kind} of {', '.join(names[:shown])}{more}" if names else kind
