"""Conversions for access.proto."""

from __future__ import annotations

from dataclasses import asdict

from tocsin._convert.common import from_timestamp, optional_time, timestamp
from tocsin._quotas import QUOTAS
from tocsin.access import (
    AccessEvent,
    AccessPolicy,
    Binding,
    BoundRoles,
    Identity,
    Issuer,
    NamespacePolicy,
    Principal,
    SignInSession,
    Token,
)
from tocsin.v1 import access_pb2


def to_apply_request(policy: AccessPolicy) -> access_pb2.ApplyAccessRequest:
    return access_pb2.ApplyAccessRequest(
        principals=[access_pb2.Principal(**asdict(each)) for each in policy.principals],
        namespaces=[access_pb2.NamespacePolicy(**asdict(each)) for each in policy.namespaces],
        bindings=[
            access_pb2.Binding(
                name=each.name,
                issuer=each.issuer,
                roles=each.roles,
                group=each.group,
                claims=each.claims,
            )
            for each in policy.bindings
        ],
        tokens=[
            access_pb2.Token(
                sha256=each.sha256,
                principal=each.principal,
                expire_time=timestamp(each.expire_time) if each.expire_time else None,
            )
            for each in policy.tokens
        ],
    )


def from_principal(proto: access_pb2.Principal) -> Principal:
    return Principal(proto.name, tuple(proto.roles))


def from_namespace(proto: access_pb2.NamespacePolicy) -> NamespacePolicy:
    return NamespacePolicy(
        proto.name,
        tuple(proto.queues),
        tuple(proto.fence_prefixes),
        max_priority=proto.max_priority if proto.HasField("max_priority") else None,
        **{quota.field: getattr(proto, quota.field) for quota in QUOTAS},
    )


def from_token(proto: access_pb2.Token) -> Token:
    return Token(
        proto.sha256,
        proto.principal,
        optional_time(proto, "expire_time"),
        optional_time(proto, "create_time"),
        proto.status,
        proto.parent_id,
        optional_time(proto, "reinstate_until_time"),
    )


def from_binding(proto: access_pb2.Binding) -> Binding:
    claims = dict(sorted(proto.claims.items()))
    return Binding(proto.name, proto.issuer, tuple(proto.roles), proto.group, claims)


def from_session(proto: access_pb2.SignInSession) -> SignInSession:
    return SignInSession(
        proto.id,
        proto.principal,
        proto.display_name,
        proto.issuer,
        tuple(BoundRoles(each.binding, tuple(each.roles)) for each in proto.bindings),
        from_timestamp(proto.create_time),
        from_timestamp(proto.expire_time),
    )


def from_issuer(proto: access_pb2.Issuer) -> Issuer:
    scopes = tuple(proto.scopes)
    return Issuer(proto.name, proto.url, proto.audience, scopes, proto.workload, proto.problem)


def from_identity(proto: access_pb2.WhoAmIResponse) -> Identity:
    return Identity(
        from_principal(proto.principal),
        proto.token_id,
        optional_time(proto, "expire_time"),
        tuple(map(from_namespace, proto.namespaces)),
        proto.applied_index,
        from_session(proto.session) if proto.HasField("session") else None,
    )


def from_event(proto: access_pb2.AccessEvent) -> AccessEvent:
    return AccessEvent(
        proto.sequence,
        proto.log_index,
        from_timestamp(proto.time),
        proto.principal,
        proto.token_id,
        proto.action,
        proto.target,
        proto.administrative,
        proto.follows_gap,
        proto.display_name,
    )
