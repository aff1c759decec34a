"""An authenticated caller, and what its roles allow."""

import difflib
import functools
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from tocsin import _team
from tocsin.workers.notify_payload import QUEUE as NOTIFY_QUEUE
from tocsin_node.admission import Parent, RequestError, printable
from tocsin_node.core.access import ADMIN_NAMESPACE, team_of
from tocsin_node.core.model import ALARM_EVENTS, DEFAULT_NAMESPACE, JobSpec, Run, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.auth.all_namespaces import is_for_all
from tocsin_node.core.store.access import Access, missing_grant
from tocsin_node.core.store.state import State

ALL = "*"  # the scope that covers every namespace or queue
_COMPARED_MAX = 20  # granted queues or namespaces that a refused one is compared with


class Role(StrEnum):
    VIEWER = "viewer"
    OPERATOR = "operator"
    EDITOR = "editor"
    OWNER = "owner"
    WORKER = "worker"
    MONITOR = "monitor"
    BACKUP = "backup"
    ADMIN = "admin"


CLUSTER_ROLES = frozenset({Role.MONITOR, Role.BACKUP, Role.ADMIN})
_INCLUDES: Mapping[Role, tuple[Role, ...]] = {
    Role.OPERATOR: (Role.VIEWER,),
    Role.EDITOR: (Role.VIEWER, Role.OPERATOR),
    Role.OWNER: (Role.VIEWER, Role.OPERATOR, Role.EDITOR),
    Role.ADMIN: tuple(Role),
}


@dataclass(frozen=True)
class Caller:
    """The principal that made a call, with its roles as of the log index `index`.

    Attributes:
        closed: a namespace that only admins may use. The caller's roles do not apply there, even if
            they name it or cover all namespaces.
    """

    name: str
    roles: tuple[str, ...]
    token_id: str = ""
    is_root_token: bool = False
    index: int = field(default=0, compare=False)
    closed: str | None = None

    def under(self, access: Access) -> Caller:
        """Returns the caller, barred from `ADMIN_NAMESPACE` if that is reserved for admins."""
        if access.is_admin_closed and self.sees(ADMIN_NAMESPACE) and not self.has(Role.ADMIN):
            return replace(self, closed=ADMIN_NAMESPACE)
        return self

    @functools.cached_property
    def scopes(self) -> Mapping[Role, frozenset[str]]:
        """Maps each role to the namespaces or queues where the caller has it or a stronger one."""
        return _scopes(self.roles)

    @functools.cached_property
    def namespace(self) -> str:
        """The namespace of the caller's bare job names, or empty if that is `default`."""
        return _team.own_namespace(self.roles)

    @functools.cached_property
    def party(self) -> str:
        """The name under which the caller is queued and counted against limits.

        All principals named `NAMESPACE:name` share the name `NAMESPACE:*`, so a team cannot get a
        larger share by creating more principals.
        """
        return f"{team}:*" if (team := team_of(self.name)) else self.name

    def has(self, role: Role, scope: str = ALL) -> bool:
        # The worker role is exempt from `closed`, because its scope is a queue, not a namespace.
        if scope == self.closed and role is not Role.WORKER:
            return False
        scopes = self.scopes[role]
        return ALL in scopes or scope in scopes

    def require(self, role: Role, scope: str = ALL, purpose: str = "") -> None:
        if not self.has(role, scope):
            raise self.missing(role, scope, purpose)

    def missing(self, role: Role, scope: str = "", purpose: str = "") -> RequestError:
        """Returns a PERMISSION_DENIED error that names the missing role."""
        if scope == self.closed and role is not Role.WORKER:
            role, scope, purpose = Role.ADMIN, "", f"for namespace {scope}"
        name = f"{role}:{printable(scope[:64])}" if scope not in ("", ALL) else str(role)
        message = f"{self.name} needs the role {name} {purpose}".rstrip()
        if scope == DEFAULT_NAMESPACE and role is not Role.WORKER:
            message += self._naming_advice(role)
        elif role is not Role.WORKER and (meant := self._similar_namespace(role, scope)):
            message += f"; did you mean the namespace {meant}?"
        return RequestError("PERMISSION_DENIED", message, detail={"role": name})

    def _similar_namespace(self, role: Role, scope: str) -> str:
        """A namespace where the caller has the role, if `scope` may be a misspelling of it.

        Only the caller's own roles are compared, so the answer reveals no other namespace.
        """
        if scope in ("", ALL) or self.sees(scope):
            return ""
        own = sorted(self.scopes[role] - {self.closed})[:_COMPARED_MAX]
        return next(iter(difflib.get_close_matches(scope[:64], own, n=1)), "")

    def _naming_advice(self, role: Role) -> str:
        """For a caller without any role in `default`, who has probably left out a namespace."""
        own = sorted(self.scopes[role])
        if not own or self.sees(DEFAULT_NAMESPACE):
            return ""
        if self.namespace:
            return (
                f"; for a job of its own namespace, write {self.namespace}/NAME or only NAME (a "
                f'declared function\'s name needs Worker(namespace="{self.namespace}"))'
            )
        return f"; it has roles in several namespaces, so write a full name, such as {own[0]}/NAME"

    @property
    def is_worker(self) -> bool:
        return bool(self.scopes[Role.WORKER])

    @property
    def sees_totals(self) -> bool:
        """Whether the caller may see counts that include every namespace."""
        return self.has(Role.MONITOR) or self.has(Role.VIEWER)

    def sees_counts(self, name: str) -> bool:
        """Whether the caller may see the counts and limits of a namespace, or of a name in it.

        Unlike `sees_totals`, this excludes the `closed` namespace, except for a monitor.
        """
        return self.has(Role.MONITOR) or self.sees(name)

    def operates(self, name: str) -> bool:
        """Whether the caller may start runs of a job, given by its full name."""
        return self.has(Role.OPERATOR, namespace_of(name))

    def sees(self, name: str) -> bool:
        """Whether the caller may read a namespace, or a job, run or calendar by its full name."""
        return self.has(Role.VIEWER, namespace_of(name))

    def is_hidden(self, state: State, run: Run) -> bool:
        """Whether a run is from before its namespace's offboarding, and the caller is no admin."""
        return offboarding.is_earlier(state, run) and not self.has(Role.ADMIN)

    def narrow(self, parent: Parent, role: Role = Role.VIEWER) -> Parent:
        """Restricts a list, watch or bulk change to the namespaces where the caller has a role."""
        parent = replace(parent, hides_earlier=not self.has(Role.ADMIN))
        if self.closed is not None:
            parent = replace(parent, closed=self.closed)
        return parent if self.has(role) else replace(parent, permitted=self.scopes[role])

    def visible_queues(self, access: Access) -> frozenset[str] | None:
        """The queues that the caller serves or that are granted to its namespaces; None for all."""
        if self.sees_totals or self.has(Role.WORKER):
            return None
        granted = (access.policy(namespace).queues for namespace in self.scopes[Role.VIEWER])
        return self.scopes[Role.WORKER].union(*granted)

    def require_job(
        self,
        access: Access,
        name: str,
        spec: JobSpec,
        *,
        is_dev: bool,
        reserved: Container[str] = (),
    ) -> None:
        """Raises PERMISSION_DENIED unless the caller may store this definition.

        Args:
            is_dev: whether this is `tocsin dev`. An admin may then use a queue that is not granted
                to the namespace, because `tocsin dev` adds the grant when a run waits.
            reserved: the queues that cannot be granted. For these, the error does not suggest
                asking for a grant.
        """
        if is_for_all(spec):
            self.require(Role.ADMIN, purpose="to subscribe to all namespaces")
            return  # Such a subscription has no upstream jobs, and its queue needs no grant.
        self.require(Role.EDITOR, namespace_of(name))
        denials = [self.missing(*each) for each in _roles_for(spec) if not self.has(*each[:2])]
        if access.lacks_grant(spec.queue, name) and not (is_dev and self.has(Role.ADMIN)):
            granted = access.policy(namespace_of(name)).queues
            denials.append(_ungranted(name, spec, granted, is_reserved=spec.queue in reserved))
        if denials:
            detail = {key: text for each in reversed(denials) for key, text in each.detail.items()}
            message = "; ".join(each.message for each in denials)
            raise RequestError("PERMISSION_DENIED", message, detail=detail)


def _ungranted(
    name: str, spec: JobSpec, granted: Sequence[str], *, is_reserved: bool
) -> RequestError:
    """The refusal of a queue. A team's workers may serve only the queues that it already has."""
    namespace, queue = namespace_of(name), spec.queue
    advice = "choose a granted queue"
    if meant := difflib.get_close_matches(queue, granted[:_COMPARED_MAX], n=1, cutoff=0.8):
        advice = f"did you mean {meant[0]}? Choose a granted queue"
    elif granted:
        usual = namespace if namespace in granted else granted[0]
        elsewhere = (
            f'queue: {usual} in a job file, Worker(queue="{usual}") in code, '
            f'or TOCSIN["queue"] = "{usual}" in Django'
        )
        advice += f" with --queue {usual} ({elsewhere})"
    if is_reserved:
        advice += ", because this one is reserved for a subscription to all namespaces"
    elif not (granted and spec.notify and queue == NOTIFY_QUEUE):
        advice += f", or ask an admin to run: tocsin access grant {namespace} --queue {queue}"
    message = f"{missing_grant(queue, name)} (granted: {', '.join(granted) or 'none'}); {advice}"
    only = {"only_queue": granted[0]} if len(granted) == 1 else {}
    return RequestError("PERMISSION_DENIED", message, detail={"queue": queue, **only})


def _roles_for(spec: JobSpec) -> Iterator[tuple[Role, str, str]]:
    """Each role that a definition needs outside its namespace, with its scope and purpose."""
    if spec.notify is not None and not ALARM_EVENTS.isdisjoint(spec.notify.events):
        yield Role.ADMIN, ALL, "to subscribe to cluster alarms"
    for need in spec.needs:
        yield Role.VIEWER, namespace_of(need.job), f"for a job that needs {need.job}"
    for after in spec.after:
        yield Role.VIEWER, namespace_of(after.job), f"to run a job after {after.job}"


ANONYMOUS = Caller("", (Role.ADMIN,))  # every caller of a cluster without `auth:`
NOBODY = Caller("nobody", ())  # a caller that has not been authenticated yet


@functools.lru_cache(maxsize=10_000)
def _scopes(roles: tuple[str, ...]) -> Mapping[Role, frozenset[str]]:
    found: dict[Role, set[str]] = {role: set() for role in Role}
    for text in roles:
        name, _, scope = text.partition(":")
        for role in (Role(name), *_INCLUDES.get(Role(name), ())):
            found[role].add(scope or ALL)
    return {role: frozenset(scopes) for role, scopes in found.items()}
