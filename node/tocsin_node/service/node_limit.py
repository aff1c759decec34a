"""Per-node limits, such as on open watches, that namespaces share under core/shares.py."""

import contextlib
from collections.abc import Iterator

from tocsin_node.admission import RequestError
from tocsin_node.core import shares
from tocsin_node.core.rules.resources import capacity
from tocsin_node.replica import Replica
from tocsin_node.service.access.caller import ALL, Caller, Role


def holder(caller: Caller, namespace: str = "") -> str:
    """Returns whose share of a per-node limit a call uses.

    That is the namespace that the call names, or else the only namespace that the caller may read,
    or else the caller itself.
    """
    if namespace and namespace != ALL:
        return namespace
    readable = caller.scopes[Role.VIEWER]
    return (
        next(iter(readable)) if len(readable) == 1 and ALL not in readable else f"@{caller.party}"
    )


class NodeLimit:
    """A per-node limit that rejects calls while it is full, and then raises an alarm."""

    def __init__(self, replica: Replica, resource: shares.Resource, limit: int) -> None:
        self._replica = replica
        self._limit = replica.local_limits[resource] = shares.LocalLimit(resource, limit)
        replica.alarms.add(resource.name, self._alarms)

    @property
    def total(self) -> int:
        return self._limit.held.total

    def hold(self, holder: str, amount: int = 1) -> contextlib.AbstractContextManager[None]:
        """Uses `amount` of the limit until the `with` ends. Raises RequestError if it is full."""
        if refusal := self.refusal(holder, amount):
            raise refusal
        return self.count(holder, amount)

    def refusal(self, holder: str, amount: int = 1) -> RequestError | None:
        limit = self._limit
        quota = capacity.quota(self._replica.state, limit.resource, holder)
        if problem := limit.refusal(holder, amount, quota):
            return RequestError("OVERLOADED", problem, detail={"limit": limit.resource.name})
        return None

    @contextlib.contextmanager
    def count(self, holder: str, amount: int = 1) -> Iterator[None]:
        """Like `hold`, but also beyond the limit."""
        self._limit.held.add(holder, amount)
        try:
            yield
        finally:
            self._limit.held.add(holder, -amount)

    def _alarms(self) -> list[str]:
        return [self._limit.alarm()] if self._limit.is_full else []
