"""The values of access control: principals, tokens, grants, quotas and the access log."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

__all__ = [
    "AccessEvent",
    "AccessPolicy",
    "Binding",
    "BoundRoles",
    "Identity",
    "IssuedToken",
    "Issuer",
    "NamespacePolicy",
    "Principal",
    "SignInSession",
    "Token",
]


@dataclass(frozen=True)
class Principal:
    """A person or program, with roles such as `editor:billing`, `worker:reports` or `admin`."""

    name: str
    roles: Sequence[str] = ()


@dataclass(frozen=True)
class NamespacePolicy:
    """The queues and fences granted to a namespace, and its quotas. A quota of 0 means none.

    Attributes:
        max_priority: 0 to 9. Jobs with a higher priority fire and are dispatched at this one.
    """

    name: str
    queues: Sequence[str] = ()
    fence_prefixes: Sequence[str] = ()
    max_jobs: int = 0
    max_pending_runs: int = 0
    max_priority: int | None = None
    max_payload_bytes: int = 0
    max_checkpoint_bytes: int = 0
    max_fences: int = 0
    max_calendars: int = 0
    max_backfills: int = 0
    max_watches: int = 0
    max_log_followers: int = 0
    max_queued_requests: int = 0


@dataclass(frozen=True)
class Token:
    """What the cluster knows about a token.

    Attributes:
        sha256: The hash of the token's text, in hexadecimal.
        principal: The name of its principal.
        expire_time: None if it never expires.
        create_time: Output only.
        status: Output only. `active`, `expired`, `revoked`, or `suspended` after a restore.
        parent_id: Output only. For a login session, the ID of the token that opened it.
        id: The first 16 digits of the hash.
        reinstate_until_time: Output only. Set while a token that a prune revoked can be reinstated.
    """

    sha256: str
    principal: str
    expire_time: datetime | None = None
    create_time: datetime | None = None
    status: str = ""
    parent_id: str = ""
    id: str = field(init=False)
    reinstate_until_time: datetime | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "id", self.sha256[:16])


@dataclass(frozen=True)
class IssuedToken:
    """A new token. The cluster never stores `secret`, so it cannot be recovered."""

    token: Token
    secret: str = field(repr=False)


@dataclass(frozen=True)
class Binding:
    """Gives roles to whoever signs in through an issuer with this group and these claims.

    The group or one claim may contain `{namespace}`, which the roles then use as their scope.
    Applying a binding without roles removes it.
    """

    name: str
    issuer: str = ""
    roles: Sequence[str] = ()
    group: str = ""
    claims: Mapping[str, str] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class BoundRoles:
    """The roles that one binding gave a session."""

    binding: str
    roles: Sequence[str]


@dataclass(frozen=True)
class SignInSession:
    """A session of single sign-on. `id` is that of its token."""

    id: str
    principal: str
    display_name: str
    issuer: str
    bindings: Sequence[BoundRoles]
    create_time: datetime
    expire_time: datetime


@dataclass(frozen=True)
class Issuer:
    """An OpenID Connect provider in a node's cluster file.

    Attributes:
        workload: It signs for CI jobs or pods rather than people.
        problem: After a check, why the node cannot fetch its keys. Empty if it can.
        ca: The certificates of its private authority, in PEM. Empty if it has none.
    """

    name: str
    url: str
    audience: str
    scopes: Sequence[str]
    workload: bool
    problem: str = ""
    ca: str = ""


@dataclass(frozen=True)
class AccessPolicy:
    """Some or all of a cluster's access settings."""

    principals: Sequence[Principal] = ()
    namespaces: Sequence[NamespacePolicy] = ()
    tokens: Sequence[Token] = ()
    bindings: Sequence[Binding] = ()


@dataclass(frozen=True)
class Identity:
    """The caller. Without authentication, its name and token id are empty and its role is admin.

    Attributes:
        replace_time: When the token becomes due for replacement. None if it never expires.
    """

    principal: Principal
    token_id: str
    expire_time: datetime | None
    namespaces: Sequence[NamespacePolicy]
    applied_index: int
    session: SignInSession | None = None
    replace_time: datetime | None = None


@dataclass(frozen=True)
class AccessEvent:
    """One row of the access log. `action` is the name of the RPC.

    Attributes:
        follows_gap: events were evicted between this one and the one that was read before it.
        display_name: the readable name of a caller who used single sign-on.
        note: the reason that the caller gave for dismissing work.
        run: the run whose handler made the change with its worker's credential.
    """

    sequence: int
    log_index: int
    time: datetime
    principal: str
    token_id: str
    action: str
    target: str
    administrative: bool
    follows_gap: bool = False
    display_name: str = ""
    note: str = ""
    run: str = ""
