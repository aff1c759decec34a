"""Records that a namespace lost its policy, which hides its archived history from the next owner.

A mistake looks like a handover, so a mark is undone only on request, and only for the same team.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Sequence

import msgspec

from tocsin_node.core.access import Binding, NamespacePolicy, Offboarding, Principal, Token
from tocsin_node.core.model import DEFAULT_NAMESPACE
from tocsin_node.core.store.state import State

Changes = Sequence[tuple[str, object, bool]]  # each an `access.Change` that is not applied yet


def mark_emptied(state: State, changes: Changes, marks_max: int) -> None:
    access, marks, emptied = state.access, state.access.offboarded, []
    for _, new, is_removed in changes:
        if isinstance(new, NamespacePolicy):
            old = access.policy(new.name)
            # Without access control, a team that has lost only its quotas still works.
            was_granted = not _is_empty(old) and (access.enabled or old.queues)
            # A pruned `default` gets its initial grant again.
            if was_granted and (new.name != DEFAULT_NAMESPACE if is_removed else _is_empty(new)):
                emptied.append(new.name)
    teams = _teams(state, set(emptied), ())
    for name in emptied:
        last = marks.pop(name, Offboarding(name))
        access.put(Offboarding(name, state.time_ms, last.time_ms, teams.get(name, b"")))
        if len(marks) > marks_max:
            oldest = marks.pop(next(filter(None, marks)))
            access.put(Offboarding("", max(access.owner_ms(""), oldest.time_ms)))


def undone(
    state: State, policies: Sequence[NamespacePolicy], changes: Changes, within_ms: int
) -> list[Offboarding]:
    """The records that replace the recent marks of namespaces that get their team back."""
    marks = (state.access.offboarded.get(each.name) for each in policies if not _is_empty(each))
    recent = [mark for mark in marks if mark and state.time_ms < mark.time_ms + within_ms]
    teams = _teams(state, {mark.namespace for mark in recent}, changes)
    return [
        Offboarding(mark.namespace, mark.earlier_ms, undone_ms=mark.time_ms)
        for mark in recent
        if teams.get(mark.namespace) == mark.team
    ]


def _is_empty(policy: NamespacePolicy) -> bool:
    return policy == NamespacePolicy(policy.name)


def _teams(state: State, namespaces: Collection[str], changes: Changes) -> dict[str, bytes]:
    """By namespace, a digest of the tokens and bindings with a role in it after the changes."""
    if not namespaces:
        return {}
    roles = {name: each.roles for name, each in state.access.principals.items()}
    tokens, bindings = dict(state.access.tokens), dict(state.access.sign_ins.bindings)
    for _, record, is_removed in changes:
        if isinstance(record, Principal):
            roles[record.name] = () if is_removed else record.roles
        elif isinstance(record, Token):
            tokens[record.id] = record
        elif isinstance(record, Binding):
            bindings[record.name] = record
            if is_removed:
                del bindings[record.name]
    members: dict[str, set[bytes]] = defaultdict(set)

    def add(member: object, held: Sequence[str]) -> None:
        for role in held:
            kind, _, scope = role.partition(":")
            if scope in namespaces and kind != "worker":
                members[scope].add(msgspec.msgpack.encode(member))

    for token in tokens.values():
        if not (token.revoked or token.parent or 0 < token.expire_time_ms <= state.time_ms):
            add(token.sha256, roles.get(token.principal, ()))
    for binding in bindings.values():
        add((binding.issuer, binding.conditions), binding.roles)
    return {name: hashlib.sha256(b"".join(sorted(each))).digest() for name, each in members.items()}
