"""Converts an access policy to its request."""

from dataclasses import asdict

from tocsin._convert.common import timestamp
from tocsin.access import (
    AccessPolicy,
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
