"""Validates bindings, the rules that map single sign-on claims to roles, and applies them."""

from tocsin.v1 import access_pb2
from tocsin_node.admission import NAME_PART, QUEUE_ALLOWED, Violations
from tocsin_node.core.access import GROUP, PLACEHOLDER, Binding, BoundRoles
from tocsin_node.core.store.sign_ins import Claims, SignIns
from tocsin_node.service.access import _messages

CLAIMS_MAX = 10
TEXT_MAX = 512

_PATTERN_ROLES = [f"{role}:{PLACEHOLDER}" for role in ("viewer", "operator", "editor", "owner")]


def bound_roles(store: SignIns, issuer: str, claims: Claims) -> tuple[BoundRoles, ...]:
    found = []
    for binding in sorted(store.candidates(issuer, claims), key=lambda each: each.name):
        roles = binding.roles
        if (pattern := binding.pattern) is not None:
            prefix, _, suffix = pattern[1].partition(PLACEHOLDER)
            middles = (
                value[len(prefix) : max(0, len(value) - len(suffix))]
                for value in claims.get(pattern[0], ())
                if value.startswith(prefix) and value.endswith(suffix)
            )
            namespaces = list(filter(NAME_PART.fullmatch, middles))
            roles = tuple(sorted(r.replace(PLACEHOLDER, n) for r in roles for n in namespaces))
        if roles:
            found.append(BoundRoles(binding.name, binding.revision, roles))
    return tuple(found)


def read_bindings(
    request: access_pb2.ApplyAccessRequest, faults: Violations
) -> tuple[Binding, ...]:
    if len(request.bindings) > _messages.RECORDS_MAX:
        return ()  # `read_policy` reports that there are too many records.
    found = [_binding(each, f"bindings[{at}]", faults) for at, each in enumerate(request.bindings)]
    if len({each.name for each in found}) < len(found):
        faults.add("bindings", "got the same one twice, allowed: each once")
    return tuple(found)


def _binding(proto: access_pb2.Binding, field: str, faults: Violations) -> Binding:
    # A binding's name and roles have the same rules as a principal's, so validate them as one.
    as_principal = access_pb2.Principal(name=proto.name, roles=proto.roles)
    if ":" in proto.name:
        faults.expected(f"{field}.name", proto.name, "a name without a colon")
    if not proto.roles:
        return Binding(_messages.read_principal(as_principal, field, faults).name, "", (), ())
    if not NAME_PART.fullmatch(proto.issuer):
        faults.expected(f"{field}.issuer", proto.issuer, QUEUE_ALLOWED)
    texts = [*proto.claims, *proto.claims.values(), *filter(None, [proto.group])]
    if not texts or len(proto.claims) > CLAIMS_MAX:
        faults.add(field, f"needs a group or 1 to {CLAIMS_MAX} claims")
    elif not all(0 < len(each) <= TEXT_MAX and each.isprintable() for each in texts):
        faults.add(field, f"a group, claim or value has 1 to {TEXT_MAX} printable characters")
    conditions = dict(proto.claims) | ({GROUP: proto.group} if proto.group else {})
    placeholders = sum(value.count(PLACEHOLDER) for value in conditions.values())
    if placeholders > 1:
        faults.add(field, f"{PLACEHOLDER} may appear in only one place of the group and claims")
    if placeholders:
        for role in proto.roles[: _messages.LIST_MAX]:
            if role not in _PATTERN_ROLES:
                allowed = f"with a pattern, {', '.join(_PATTERN_ROLES)}"
                faults.expected(f"{field}.roles", role, allowed)
        as_principal.roles[:] = [role.replace(PLACEHOLDER, "namespace") for role in proto.roles]
    _messages.read_principal(as_principal, field, faults)
    roles = tuple(sorted(set(proto.roles)))
    return Binding(proto.name, proto.issuer, tuple(sorted(conditions.items())), roles)


def binding_proto(binding: Binding) -> access_pb2.Binding:
    claims = dict(binding.conditions)
    group = claims.pop(GROUP, "")
    return access_pb2.Binding(
        name=binding.name, issuer=binding.issuer, group=group, claims=claims, roles=binding.roles
    )
