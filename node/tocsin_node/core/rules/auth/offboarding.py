"""Records that a namespace lost its policy, which hides its history from the next owner.

A mistake looks like a handover, so a mark is undone only on request, and only for the same team.

A run that was created before the mark is "earlier". No newer work is merged into it, and it is
"withheld" from workers until an admin releases it, or gives the same team a policy again.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Collection, Sequence

import msgspec
from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.access import Binding, NamespacePolicy, Offboarding, Principal, Token
from tocsin_node.core.model import DEFAULT_NAMESPACE, Run, namespace_of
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
        team = teams.get(name, b"")
        access.put(Offboarding(name, state.time_ms, last.time_ms, team, None, last.released_ms))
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
        Offboarding(
            mark.namespace, mark.earlier_ms, undone_ms=mark.time_ms, released_ms=mark.released_ms
        )
        for mark in recent
        if teams.get(mark.namespace) == mark.team
    ]


def returning(
    state: State, policies: Sequence[NamespacePolicy], changes: Changes
) -> list[NamespacePolicy]:
    """The new policies of namespaces that have exactly the team they had when they lost theirs."""
    access = state.access
    new = [
        each
        for each in policies
        if withholds(state, each.name) and _is_empty(access.policy(each.name))
    ]
    teams = _teams(state, {each.name for each in new}, changes)
    return [
        each
        for each in new
        if not _is_empty(each) and teams.get(each.name) == access.offboarded[each.name].team
    ]


def released(state: State, policies: Sequence[NamespacePolicy]) -> list[Offboarding]:
    """The records that let the earlier runs of these namespaces start."""
    marks = (state.access.offboarded[each.name] for each in policies if withholds(state, each.name))
    return [replace(mark, released_ms=mark.time_ms) for mark in marks]


def is_earlier(state: State, run: Run) -> bool:
    """Whether a run, or the parent whose input it shares, is from before an offboarding."""
    if not state.access.offboarded:
        return False
    if run.origin.child is not None:
        run = state.runs.get(run.origin.child.parent, run)
    return state.access.is_earlier(run.job, run.create_time_ms)


def separates(state: State) -> bool:
    """Whether the rules treat earlier runs differently. Without access control, all may see all."""
    return state.access.enabled and state.schema >= schemas.EARLIER_RUNS


def is_apart(state: State, run: Run) -> bool:
    """Whether a waiting run must not take on newer work, which would then be hidden with it."""
    return separates(state) and is_earlier(state, run)


def withholds(state: State, name: str) -> bool:
    """Whether the earlier runs of a namespace or job wait for an admin to release them."""
    mark = state.access.offboarded.get(namespace_of(name))
    if mark is None or mark.released_ms >= mark.time_ms:
        return False
    return separates(state) and name not in state.access.all_watchers


def is_withheld(state: State, run: Run) -> bool:
    return bool(state.access.offboarded) and withholds(state, run.job) and is_earlier(state, run)


def reason(name: str) -> str:
    """Explains to users why the withheld runs of a job wait."""
    return f"withheld: created before namespace {namespace_of(name)} was offboarded"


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
