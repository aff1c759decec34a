"""Validates the messages of AccessService, and converts them to and from records.

Errors never quote a token field, in case a caller put the secret where its hash belongs.
"""

import re
from collections.abc import Sequence

from tocsin.v1 import access_pb2
from tocsin_node import admission
from tocsin_node.admission import NAME_PART, QUEUE_ALLOWED, Violations
from tocsin_node.core.access import ROOT, AccessEvent, NamespacePolicy, Principal, Token, team_of
from tocsin_node.core.shares import RESOURCES
from tocsin_node.service._convert import put_time
from tocsin_node.service.access.caller import CLUSTER_ROLES, Role
from tocsin_node.service.fence import RESOURCE, RESOURCE_ALLOWED

LIST_MAX = 200  # roles of a principal; queues or fence prefixes of a namespace
RECORDS_MAX = 5_000  # in one request

_QUOTAS = [each.quota for each in RESOURCES if each.quota]
_PRINCIPAL = re.compile(r"[a-z0-9][a-z0-9._@-]{0,79}")
_TEAM_PRINCIPAL = re.compile(rf"{NAME_PART.pattern}:{NAME_PART.pattern}")
_SCOPED = "|".join(role for role in Role if role not in CLUSTER_ROLES)
_ROLE = re.compile(rf"{'|'.join(CLUSTER_ROLES)}|({_SCOPED}):(\*|{NAME_PART.pattern})")
_ROLE_ALLOWED = (
    "admin, monitor, backup, viewer:NAMESPACE, operator:NAMESPACE, editor:NAMESPACE, "
    "owner:NAMESPACE, worker:QUEUE"
)


def read_policy(
    request: access_pb2.ApplyAccessRequest, faults: Violations
) -> tuple[tuple[Principal, ...], tuple[NamespacePolicy, ...], tuple[Token, ...]]:
    count = len(request.principals) + len(request.namespaces) + len(request.tokens)
    count += len(request.bindings)
    if count > RECORDS_MAX:
        faults.add("principals", f"got {count} records in all, allowed: at most {RECORDS_MAX}")
        return (), (), ()
    if request.prune and (request.merge or not count):
        faults.add("prune", "needs a complete policy that is not empty")
    principals = tuple(
        read_principal(each, f"principals[{at}]", faults)
        for at, each in enumerate(request.principals)
    )
    namespaces = tuple(
        _namespace(each, f"namespaces[{at}]", faults) for at, each in enumerate(request.namespaces)
    )
    listed = {each.name for each in principals}
    tokens = tuple(
        _token(each, listed, f"tokens[{at}]", faults) for at, each in enumerate(request.tokens)
    )
    for field, names in (
        ("principals", [each.name for each in principals]),
        ("namespaces", [each.name for each in namespaces]),
        ("tokens", [each.id for each in tokens]),
    ):
        if len(set(names)) < len(names):
            faults.add(field, "got the same one twice, allowed: each once")
    return principals, namespaces, tokens


def hexadecimal(text: str, length: int, field: str, faults: Violations) -> str:
    if not re.fullmatch(f"[0-9a-f]{{{length}}}", text):
        faults.add(field, f"must be {length} lowercase hexadecimal digits, not the token itself")
    return text


def read_principal(proto: access_pb2.Principal, field: str, faults: Violations) -> Principal:
    if team := team_of(proto.name):
        return _team_principal(proto, team, field, faults)
    if not _PRINCIPAL.fullmatch(proto.name) or proto.name == ROOT:
        allowed = f"1 to 80 of a-z 0-9 . _ - @, beginning with a letter or digit, except {ROOT}"
        faults.expected(f"{field}.name", proto.name, allowed)
    return Principal(
        proto.name, _names(proto.roles, _ROLE, _ROLE_ALLOWED, f"{field}.roles", faults)
    )


def _team_principal(
    proto: access_pb2.Principal, team: str, field: str, faults: Violations
) -> Principal:
    if not _TEAM_PRINCIPAL.fullmatch(proto.name):
        faults.expected(f"{field}.name", proto.name, f"NAMESPACE:name, each part {QUEUE_ALLOWED}")
        return Principal(proto.name)
    roles = _names(proto.roles, _ROLE, _ROLE_ALLOWED, f"{field}.roles", faults)
    own = [f"{role}:{team}" for role in (Role.VIEWER, Role.OPERATOR, Role.EDITOR)]
    for role in filter(_ROLE.fullmatch, roles):
        if role not in own and (role == "worker:*" or not role.startswith("worker:")):
            allowed = f"{', '.join(own)} or worker:QUEUE for a principal named {team}:NAME"
            faults.expected(f"{field}.roles", role, allowed)
    return Principal(proto.name, roles)


def _namespace(
    proto: access_pb2.NamespacePolicy, field: str, faults: Violations
) -> NamespacePolicy:
    if not NAME_PART.fullmatch(proto.name):
        faults.expected(f"{field}.name", proto.name, QUEUE_ALLOWED)
    for quota in _QUOTAS:
        if getattr(proto, quota) < 0:
            faults.expected(f"{field}.{quota}", getattr(proto, quota), "1 or more, or 0 for none")
    max_priority = proto.max_priority if proto.HasField("max_priority") else None
    if not 0 <= proto.max_priority <= 9:
        faults.expected(f"{field}.max_priority", max_priority, "0 to 9")
    return NamespacePolicy(
        proto.name,
        _names(proto.queues, NAME_PART, QUEUE_ALLOWED, f"{field}.queues", faults),
        _names(proto.fence_prefixes, RESOURCE, RESOURCE_ALLOWED, f"{field}.fence_prefixes", faults),
        max_priority=max_priority,
        **{quota: getattr(proto, quota) for quota in _QUOTAS},
    )


def _token(proto: access_pb2.Token, principals: set[str], field: str, faults: Violations) -> Token:
    if proto.principal not in principals:
        faults.expected(f"{field}.principal", proto.principal, "a principal listed in the request")
    expire_ms = 0
    if proto.HasField("expire_time"):
        expire_ms = max(1, admission.time_ms(proto.expire_time, f"{field}.expire_time", faults))
    return Token(
        hexadecimal(proto.sha256, 64, f"{field}.sha256", faults), proto.principal, expire_ms
    )


def _names(
    names: Sequence[str], pattern: re.Pattern[str], allowed: str, field: str, faults: Violations
) -> tuple[str, ...]:
    if len(names) > LIST_MAX:
        faults.add(field, f"got {len(names)} items, allowed: at most {LIST_MAX}")
        return ()
    for name in names:
        if not pattern.fullmatch(name):
            faults.expected(field, name, allowed)
    return tuple(sorted(set(names)))


def namespace_proto(policy: NamespacePolicy) -> access_pb2.NamespacePolicy:
    return access_pb2.NamespacePolicy(
        name=policy.name,
        queues=policy.queues,
        fence_prefixes=policy.fence_prefixes,
        max_priority=policy.max_priority,
        **{quota: getattr(policy, quota) for quota in _QUOTAS},
    )


def token_proto(token: Token, now_ms: int) -> access_pb2.Token:
    proto = access_pb2.Token(
        id=token.id,
        sha256=token.sha256,
        principal=token.principal,
        status=token.status(now_ms),
        parent_id=token.parent,
    )
    put_time(proto.create_time, token.create_time_ms)
    put_time(proto.expire_time, token.expire_time_ms or None)
    if token.can_be_reinstated(now_ms):
        put_time(proto.reinstate_until_time, token.reinstate_until_ms)
    return proto


def event_proto(event: AccessEvent) -> access_pb2.AccessEvent:
    proto = access_pb2.AccessEvent(
        sequence=event.sequence,
        log_index=event.index,
        principal=event.principal,
        token_id=event.token_id,
        action=event.action,
        target=event.target,
        administrative=event.administrative,
        display_name=event.display_name,
        note=event.note,
        run=event.run,
    )
    put_time(proto.time, event.time_ms)
    return proto
