"""The replicated records of access control. Tokens are stored only as hashes."""

from typing import Annotated

from tocsin_node.core.compat import Since
from tocsin_node.core.model import Record

ROOT = "root"  # the principal that root tokens (`auth.admins` in the cluster file) act as
ADMIN_NAMESPACE = "admin"  # holds the subscriptions to all namespaces
TOKEN_ID_LENGTH = 16
SIGNED_IN_PREFIX = "oidc:"  # begins the name of each single sign-on principal
# A `Binding` condition can have this placeholder in its value, as in `team-{namespace}`. It matches
# a namespace name in the ID token's claim, and the binding's roles can use that name.
PLACEHOLDER = "{namespace}"
# The claim name that a `Binding` uses to mean "the claim in which the issuer lists a user's
# groups".
GROUP = ""


def team_of(principal: str) -> str:
    """The namespace in a principal's name of the form `NAMESPACE:name`; otherwise "".

    The owners of that namespace manage the principal.
    """
    team, colon, _ = principal.partition(":")
    return team if colon and team != "oidc" else ""  # `oidc:` marks single sign-on


class Principal(Record, frozen=True):
    """A person or program. All its tokens have the same roles."""

    name: str
    roles: tuple[str, ...] = ()  # sorted, such as `admin`, `editor:billing` or `worker:reports`


class Token(Record, frozen=True):
    """An access token. It is kept once revoked, so that an old access file cannot revive it."""

    sha256: str  # hexadecimal
    principal: str
    expire_time_ms: int = 0  # 0: never
    create_time_ms: int = 0
    # If this token belongs to a login session, the id of the token that was used to log in.
    parent: str = ""
    revoked: bool = False
    # A restore from a backup suspends every token, because it may have been revoked since the
    # backup. Listing the token in `ApplyAccess` makes it valid again.
    suspended: bool = False
    # These two fields are set if `ApplyAccess.prune` revoked the token. They hold the time until
    # which the revocation can be undone, and the principal's roles, which are needed if the
    # principal was removed too.
    reinstate_until_ms: Annotated[int, Since(6)] = 0
    pruned_roles: Annotated[tuple[str, ...], Since(6)] = ()

    @property
    def id(self) -> str:
        return self.sha256[:TOKEN_ID_LENGTH]

    def status(self, now_ms: int) -> str:
        """One of active, revoked, expired and suspended."""
        if self.revoked:
            return "revoked"
        if 0 < self.expire_time_ms <= now_ms:
            return "expired"
        return "suspended" if self.suspended else "active"

    def can_be_reinstated(self, now_ms: int) -> bool:
        return now_ms < self.reinstate_until_ms and not 0 < self.expire_time_ms <= now_ms


class NamespacePolicy(Record, frozen=True):
    """The queues and fence prefixes that a namespace may use, and its quotas.

    A quota of 0 means that there is no quota; see shares.py.
    """

    name: str
    queues: tuple[str, ...] = ()  # sorted
    fence_prefixes: tuple[str, ...] = ()  # sorted; the prefix `<name>/` is always allowed too
    max_jobs: int = 0
    max_pending_runs: int = 0
    max_priority: Annotated[int | None, Since(6)] = None  # caps the effective priority of its runs
    max_payload_bytes: Annotated[int, Since(6)] = 0
    max_checkpoint_bytes: Annotated[int, Since(6)] = 0
    max_fences: Annotated[int, Since(6)] = 0
    max_calendars: Annotated[int, Since(6)] = 0
    max_backfills: Annotated[int, Since(6)] = 0
    max_watches: Annotated[int, Since(6)] = 0
    max_log_followers: Annotated[int, Since(6)] = 0
    max_queued_requests: Annotated[int, Since(6)] = 0

    def allows_fence(self, resource: str) -> bool:
        return resource.startswith((f"{self.name}/", *self.fence_prefixes))


class Offboarding(Record, frozen=True):
    """When a namespace last lost its policy. The time also identifies its owner since then."""

    namespace: str
    time_ms: int = 0
    earlier_ms: int = 0  # what `time_ms` becomes if this is undone
    team: bytes = b""  # a digest of who had a role in it; empty if this cannot be undone
    undone_ms: int | None = None  # the time of the last offboarding that was undone
    # An admin has let the waiting runs that were created up to this time start.
    released_ms: Annotated[int, Since(9)] = 0
    # The team that lost the policy still has the namespace, so its runs are only hidden.
    is_same_team: Annotated[bool, Since(10)] = False
    # When that team got the namespace, if it had already lost a policy at `earlier_ms`.
    team_since_ms: Annotated[int | None, Since(10)] = None
    # When an unnamed team lost the policy. `time_ms` advances to the next grant.
    lost_ms: Annotated[int, Since(11)] = 0

    @property
    def handover_ms(self) -> int:
        """The time up to which runs may be another team's."""
        if not self.is_same_team:
            return self.time_ms
        return self.earlier_ms if self.team_since_ms is None else self.team_since_ms


class Binding(Record, frozen=True):
    """A single sign-on rule: an issuer's ID tokens that meet all conditions get these roles."""

    name: str
    issuer: str
    # Sorted (claim, required value) pairs. The claim `GROUP` means the issuer's groups claim.
    conditions: tuple[tuple[str, str], ...]
    roles: tuple[str, ...]  # sorted
    revision: int = 0  # log index of its last change

    @property
    def pattern(self) -> tuple[str, str] | None:
        """The condition whose value contains `{namespace}`; None if there is none."""
        return next((each for each in self.conditions if PLACEHOLDER in each[1]), None)


class BoundRoles(Record, frozen=True):
    """The roles that a session received from one `Binding`, and that binding's revision."""

    binding: str
    revision: int
    roles: tuple[str, ...]


class SignInSession(Record, frozen=True):
    """A single sign-on session. It stores its roles itself, as it has no `Principal` record."""

    sha256: str
    principal: str
    display_name: str
    issuer: str
    bound: tuple[BoundRoles, ...]
    create_time_ms: int = 0
    expire_time_ms: int = 0

    @property
    def id(self) -> str:
        return self.sha256[:TOKEN_ID_LENGTH]

    @property
    def roles(self) -> tuple[str, ...]:
        return tuple(sorted({role for each in self.bound for role in each.roles}))


class Actor(Record, frozen=True):
    """The principal and token that sent a request. `action` names the RPC that was called."""

    principal: str
    token_id: str
    action: str
    # True for a token from the cluster file. The state does not store such tokens, so only the
    # leader checks them.
    is_root_token: bool = False
    # The run and lease of a handler that acts with its worker's credential.
    run: Annotated[str, Since(13)] = ""
    lease_token: Annotated[int, Since(13)] = 0


class AccessEvent(Record, frozen=True):
    """One row of the access log."""

    sequence: int
    index: int
    time_ms: int
    principal: str
    token_id: str
    action: str
    target: str
    administrative: bool
    display_name: Annotated[str, Since(6)] = ""
    note: Annotated[str, Since(12)] = ""  # why work was dismissed
    run: Annotated[str, Since(13)] = ""  # see `Actor.run`
