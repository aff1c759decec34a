"""Reads and writes the file of `tocsin access apply`. The nodes validate names and roles."""

import re
from collections.abc import Callable, Sequence
from dataclasses import asdict
from datetime import UTC
from typing import Any

from tocsin._input.documents import read_document
from tocsin._input.tree import Fault, Tree, join, known_keys, shown
from tocsin._quotas import COUNT_MAX, PRIORITY_MAX, QUOTAS, Quota, parse_bytes
from tocsin._specs.errors import SpecError
from tocsin._specs.times import parse_instant
from tocsin._specs.tree import as_list, as_text
from tocsin._transport.credentials import PREFIX, format_hash, parse_hash
from tocsin.access import AccessPolicy, Binding, NamespacePolicy, Principal, Token

_SECRET = re.compile(PREFIX + r"[A-Za-z0-9_-]{43}")


def read_access(
    text: str, source: str, warn: Callable[[str], None] = lambda warning: None
) -> AccessPolicy:
    """Parses an access file. Raises SpecError with everything that is wrong in it."""
    if _SECRET.search(text):
        raise SpecError(f"{source} contains a token; an access file holds only their hashes")
    parsed = read_document(text)
    tree, faults = parsed.node.tree(), parsed.faults
    if tree is None and not faults:
        faults.append(Fault("", "got nothing, expected namespaces or principals"))
    top = _mapping(tree, "", faults, ("namespaces", "principals", "bindings"))
    warnings: list[Fault] = []
    namespaces = [
        _namespace(name, value, faults, warnings)
        for name, value in _mapping(top.get("namespaces"), "namespaces", faults).items()
    ]
    principals: list[Principal] = []
    tokens: list[Token] = []
    for name, value in _mapping(top.get("principals"), "principals", faults).items():
        path = join("principals", name)
        fields = _mapping(value, path, faults, ("roles", "tokens"))
        principals.append(Principal(name, _texts(fields, "roles", path, faults)))
        path = join(path, "tokens")
        for number, item in enumerate(as_list(fields.get("tokens"), path, faults)):
            tokens.append(_token(name, item, join(path, number), faults))
    bindings = [
        _binding(name, value, faults)
        for name, value in _mapping(top.get("bindings"), "bindings", faults).items()
    ]
    if faults:
        raise SpecError(f"{source}: {parsed.errors()}")
    for warning in warnings:
        warn(f"{source}: {warning}")
    return AccessPolicy(tuple(principals), tuple(namespaces), tuple(tokens), tuple(bindings))


def access_document(policy: AccessPolicy) -> dict[str, Any]:
    """The data of a file that `read_access` reads back, with only active, ordinary tokens."""
    namespaces = {
        each.name: {
            key: list(value) if isinstance(value, tuple) else value
            for key, value in asdict(each).items()
            if (value is not None if key == "max_priority" else value) and key != "name"
        }
        for each in policy.namespaces
    }
    principals: dict[str, Any] = {
        each.name: {"roles": list(each.roles)} for each in policy.principals
    }
    for token in policy.tokens:
        if token.status == "active" and not token.parent_id and token.principal in principals:
            item = {"hash": format_hash(bytes.fromhex(token.sha256))}
            if token.expire_time:
                item["expires"] = token.expire_time.isoformat()
            principals[token.principal].setdefault("tokens", []).append(item)
    bindings = {
        each.name: {"issuer": each.issuer}
        | ({"group": each.group} if each.group else {})
        | ({"claims": dict(each.claims)} if each.claims else {})
        | {"roles": list(each.roles)}
        for each in policy.bindings
    }
    optional = {"principals": principals, "bindings": bindings}
    return {"namespaces": namespaces} | {key: value for key, value in optional.items() if value}


def _namespace(
    name: str, value: Tree, faults: list[Fault], warnings: list[Fault]
) -> NamespacePolicy:
    path = join("namespaces", name)
    keys = ("queues", "fence_prefixes", *(quota.field for quota in QUOTAS), "max_priority")
    fields = _mapping(value, path, faults, keys)
    quotas = {quota.field: _quota(fields, quota, path, faults) for quota in QUOTAS}
    warnings += (
        Fault(join(path, key), "0 means no quota, so it rejects nothing; the lowest quota is 1")
        for key, most in quotas.items()
        if key in fields and not most
    )
    return NamespacePolicy(
        name,
        _texts(fields, "queues", path, faults),
        _texts(fields, "fence_prefixes", path, faults),
        max_priority=_number(fields, "max_priority", PRIORITY_MAX, path, faults),
        **quotas,
    )


def _binding(name: str, value: Tree, faults: list[Fault]) -> Binding:
    path = join("bindings", name)
    fields = _mapping(value, path, faults, ("issuer", "group", "claims", "roles"))
    if "roles" not in fields:
        faults.append(Fault(join(path, "roles"), "got nothing, expected roles, or [] to remove it"))
    issuer, group = (
        as_text(fields.get(key, ""), join(path, key), faults) for key in ("issuer", "group")
    )
    if "group" in fields and not group:  # Ignoring it would widen the binding.
        faults.append(Fault(join(path, "group"), "got nothing, expected the name of a group"))
    where = join(path, "claims")
    claims = {
        claim: as_text(wanted, join(where, claim), faults)
        for claim, wanted in _mapping(fields.get("claims"), where, faults).items()
    }
    return Binding(name, issuer, _texts(fields, "roles", path, faults), group, claims)


def _token(principal: str, value: Tree, path: str, faults: list[Fault]) -> Token:
    fields = (
        {"hash": value}
        if isinstance(value, str)
        else _mapping(value, path, faults, ("hash", "expires"))
    )
    expires = as_text(fields.get("expires"), join(path, "expires"), faults)
    try:
        expire_time = parse_instant(expires, UTC) if "expires" in fields else None
        return Token(parse_hash(fields.get("hash")).hex(), principal, expire_time)
    except ValueError as error:
        faults.append(Fault(path, str(error)))
        return Token("", principal)


def _mapping(
    value: Tree, path: str, faults: list[Fault], keys: Sequence[str] = ()
) -> dict[str, Tree]:
    if not isinstance(value, dict):
        if value is not None:
            faults.append(Fault(path, f"got {shown(value)}, expected a mapping"))
        return {}
    return known_keys(value, keys, path, faults) if keys else value


def _texts(fields: dict[str, Tree], key: str, path: str, faults: list[Fault]) -> tuple[str, ...]:
    path = join(path, key)
    return tuple(as_text(item, path, faults) for item in as_list(fields.get(key), path, faults))


def _quota(fields: dict[str, Tree], quota: Quota, path: str, faults: list[Fault]) -> int:
    if not quota.in_bytes:
        return _number(fields, quota.field, COUNT_MAX, path, faults) or 0
    path = join(path, quota.field)
    try:
        return parse_bytes(as_text(fields.get(quota.field, "0"), path, faults))
    except ValueError as error:
        faults.append(Fault(path, str(error)))
        return 0


def _number(
    fields: dict[str, Tree], key: str, most: int, path: str, faults: list[Fault]
) -> int | None:
    if key not in fields:
        return None
    text = as_text(fields[key], join(path, key), faults)
    if re.fullmatch(r"[0-9]{1,9}", text) and int(text) <= most:
        return int(text)
    faults.append(Fault(join(path, key), f"got {shown(text)}, expected 0 to {most}"))
    return None
