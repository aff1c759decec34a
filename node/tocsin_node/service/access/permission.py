"""The permissions that an RPC can require. service/methods.py assigns one to each RPC."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from tocsin_node.core.model import DEFAULT_NAMESPACE, namespace_of
from tocsin_node.service.access.caller import Caller, Role

Namespaces = Callable[[Any], Iterable[str]]


@dataclass(frozen=True, slots=True)
class Permission:
    """What a caller needs for one RPC.

    Attributes:
        roles: the caller must hold one of these roles, in any namespace or queue. If empty, any
            valid token is enough.
        namespaces: returns the namespaces that a request names; `roles[0]` is required in each. For
            lists, batches and streams, the handler must also check every item.
        target: returns what a request acts on. If set, `Guard` adds the call to the access log
            before it runs. Set it for calls whose own commands do not appear in that log.
        public: the call needs no token. `Guard` limits the size and rate of such calls instead.
        by_lease: a worker may also call it for a handler. The handler of the RPC must then check
            each job with `HandlerRights`.
    """

    roles: tuple[Role, ...]
    namespaces: Namespaces = lambda request: ()
    target: Callable[[Any], str] | None = None
    public: bool = False
    by_lease: bool = False

    def admits(self, caller: Caller) -> bool:
        """Whether the caller holds one of `roles` anywhere, whatever the request names."""
        return not self.roles or any(caller.scopes[role] for role in self.roles)


PUBLIC = Permission((), public=True)
ANY_TOKEN = Permission(())
ADMIN = Permission((Role.ADMIN,))
# The handler must restrict an owner to the namespaces that it owns.
ADMIN_OR_OWNER = Permission((Role.ADMIN, Role.OWNER))
MONITOR = Permission((Role.MONITOR,))
BACKUP = Permission((Role.BACKUP,))


def viewer(namespaces: Namespaces) -> Permission:
    return Permission((Role.VIEWER,), namespaces)


def operator(namespaces: Namespaces) -> Permission:
    return Permission((Role.OPERATOR,), namespaces)


def editor(namespaces: Namespaces) -> Permission:
    return Permission((Role.EDITOR,), namespaces)


def per_item(*roles: Role) -> Permission:
    """A permission whose handler checks each item against `context.caller`."""
    return Permission(roles)


def or_lease(permission: Permission) -> Permission:
    return replace(permission, by_lease=True)


def recorded_admin(target: Callable[[Any], str] = lambda request: "") -> Permission:
    return Permission((Role.ADMIN,), target=target)


def of_name(request: Any) -> list[str]:
    return namespaces_of([request.name])


def of_job(request: Any) -> list[str]:
    return namespaces_of([request.job.name])


def of_calendar(request: Any) -> list[str]:
    return namespaces_of([request.calendar.name])


def of_preview(request: Any) -> list[str]:
    return namespaces_of([request.name, *request.exclusions])


def of_run(request: Any) -> list[str]:
    return namespaces_of([request.name], slashes=2)


def of_runs(request: Any) -> list[str]:
    return namespaces_of(request.names, slashes=2) + of_parent(request)


def of_parent(request: Any) -> list[str]:
    """Returns the namespace of `request.parent`, or nothing if the request has no parent.

    Without a parent, the handler must restrict the results itself, with `Caller.narrow`.
    """
    return [namespace_of(request.parent)] if request.parent else []


def namespaces_of(names: Iterable[str], slashes: int = 1) -> list[str]:
    """Returns the namespace of each name.

    A name with fewer than `slashes` slashes has no namespace part, and so is in the default one.
    """
    return [
        namespace_of(name) if name.count("/") >= slashes else DEFAULT_NAMESPACE
        for name in names
        if name
    ]
