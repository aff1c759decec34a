"""The namespace and the queue that a team's credential implies, shared by clients and nodes.

Each stands in for `default`, and only where the roles do not allow `default`.
"""

from collections.abc import Iterable

# The metadata key by which a client states that it reads a bare job name as the nodes do.
TEAM_AWARE = "tocsin-team-aware"
# The metadata key of a handler's lease. Its value is the fencing token, a space and the run's name.
LEASE_KEY = "tocsin-lease"

_NAMESPACE_ROLES = ("viewer", "operator", "editor", "owner", "admin")
_QUEUE_ROLES = ("worker", "admin")


def own_namespace(roles: Iterable[str]) -> str:
    """The one namespace that some roles allow. Empty if they allow none, several or `default`."""
    return _only_scope(roles, _NAMESPACE_ROLES)


def own_queue(roles: Iterable[str]) -> str:
    """The one queue that some roles may serve. Empty if they allow none, several or `default`."""
    return _only_scope(roles, _QUEUE_ROLES)


def only(names: Iterable[str]) -> str:
    """The name, if there is just one and it is neither `default` nor `*`. Otherwise empty."""
    distinct = set(names)
    if len(distinct) != 1 or distinct & {"default", "*"}:
        return ""
    return distinct.pop()


def _only_scope(roles: Iterable[str], kinds: tuple[str, ...]) -> str:
    parts = (role.partition(":") for role in roles)
    return only(scope or "*" for kind, _, scope in parts if kind in kinds)
