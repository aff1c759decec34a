"""Records that a namespace lost its policy, which hides its history from the next owner.

A mistake looks like a handover, so a mark is undone only on request, and only for the same team.

A run that was created before the mark is "earlier". Unless its team still has the namespace, it is
also "foreign". Each question about such a run has one answer:

    May it start?                  Unless `is_withheld`: foreign, and not released by an admin.
    Who may hear of it?            See events/audience.py.
    May the team read it?          Unless `is_earlier`.
    May it take on newer work?     Unless `is_apart`, because that work would be hidden too.
    Do the team's keys reach it?   Unless `ignores_key`.

A team is identified by the tokens and bindings whose roles name its namespace. Without any, as
with a `{namespace}` binding, it is "unnamed", and can change without the cluster's knowledge. It
then keeps the namespace until the next grant, which is a handover unless an admin reinstates it.
"""

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.access import Binding, NamespacePolicy, Offboarding, Principal, Token
from tocsin_node.core.model import DEFAULT_NAMESPACE, Run, ScopeKind, namespace_of
from tocsin_node.core.store.access import Access
from tocsin_node.core.store.state import State

Changes = Sequence[tuple[str, object, bool]]  # each an `access.Change` that is not applied yet
UNNAMED = b"unnamed"  # takes the place of a team's digest
_REINSTATE_FIX = (
    "the cluster cannot tell whether its team has changed, so any waiting runs are withheld; "
    "if it is the same team, run: tocsin access apply -f FILE --reinstate"
)
WITHHELD_FIX = (
    "the team cannot cancel or replace these runs by key, and may have tried; as an admin, "
    "review tocsin run list {subject}/ --state pending (and retry_wait), use tocsin run cancel RUN "
    "on the unwanted ones, then run: tocsin access grant {subject} --release-runs"
)


def mark_emptied(state: State, changes: Changes, marks_max: int, *, is_final: bool) -> None:
    """Marks the namespaces that lose their policy. A final mark cannot be undone."""
    access, marks, emptied = state.access, state.access.offboarded, []
    for _, new, is_removed in changes:
        if isinstance(new, NamespacePolicy):
            old = access.policy(new.name)
            # Without access control, a team that has lost only its quotas still works.
            was_granted = not _is_empty(old) and (access.enabled or old.queues)
            had_team = was_granted or (is_final and awaits_team(access, new.name))
            # A pruned `default` gets its initial grant again.
            if had_team and (new.name != DEFAULT_NAMESPACE if is_removed else _is_empty(new)):
                emptied.append(new.name)
    teams = _teams(state, set(emptied), ())
    knows_unnamed = access.enabled and state.schema >= schemas.UNNAMED_TEAMS
    for name in emptied:
        last = marks.pop(name, Offboarding(name))
        team = teams[name]
        if is_final or (team == UNNAMED and not knows_unnamed):
            team = b""
        mark = Offboarding(name, state.time_ms, last.time_ms, team, None, last.released_ms)
        if team == UNNAMED:
            mark = replace(mark, lost_ms=state.time_ms)
        access.put(replace(mark, team_since_ms=last.handover_ms) if last.is_same_team else mark)
        if len(marks) > marks_max:
            oldest = marks.pop(next(filter(None, marks)))
            access.put(Offboarding("", max(access.owner_ms(""), oldest.time_ms)))


def awaits_team(access: Access, namespace: str) -> bool:
    """Whether a namespace lacks a policy, and the team that lost it can return."""
    mark = access.offboarded.get(namespace)
    return mark is not None and bool(mark.team) and _is_empty(access.policy(namespace))


def teams_in_gap(state: State, changes: Changes) -> dict[str, bytes]:
    """The present teams of the namespaces that lack a policy, and whose team can return."""
    if state.schema < schemas.RETURNING_GRANTS:
        return {}
    access = state.access
    changed = {new.name for _, new, _ in changes if isinstance(new, NamespacePolicy)}
    names = {
        name: None
        for name, mark in access.offboarded.items()
        if mark.team
        and (_is_empty(access.policy(name)) or (name in changed and mark.time_ms == state.time_ms))
    }
    return _teams(state, names, ())


def compare_teams(state: State, before: dict[str, bytes]) -> None:
    """Records whether namespaces have the team of their mark. `before` is from `teams_in_gap`."""
    marks, teams = state.access.offboarded, _teams(state, before, ())
    for name, last in before.items():
        if (mark := marks[name]).team:  # Otherwise it was just undone.
            team = teams[name]
            is_unproven = mark.team == UNNAMED and not _is_empty(state.access.policy(name))
            new = replace(mark, is_same_team=team == mark.team and not is_unproven)
            is_handover = is_unproven or team not in (last, mark.team)
            if is_handover and mark.released_ms < mark.time_ms:
                # A team can trigger runs without a policy. The next one must not get those either.
                new = replace(marks.pop(name), time_ms=state.time_ms, is_same_team=False)
            _put(state, new)


def recognize_teams(state: State) -> None:
    """At an upgrade, finds the teams that are unchanged since they lost a policy."""
    marks = state.access.offboarded
    for name, team in sorted(_teams(state, marks, ()).items()):
        if team == marks[name].team:
            _put(state, replace(marks[name], is_same_team=True))


def _put(state: State, mark: Offboarding) -> None:
    if state.access.offboarded.get(mark.namespace) != mark:
        state.access.put(mark)
        state.changed_gates[ScopeKind.NAMESPACE, mark.namespace] = None


def recent_marks(state: State, new: Sequence[NamespacePolicy], within_ms: int) -> list[Offboarding]:
    marks = (state.access.offboarded.get(each.name) for each in new if not _is_empty(each))
    return [mark for mark in marks if mark and _is_recent(state, mark, within_ms)]


def _is_recent(state: State, mark: Offboarding, within_ms: int) -> bool:
    return state.time_ms < (mark.lost_ms or mark.time_ms) + within_ms


def undone(
    state: State, policies: Sequence[NamespacePolicy], changes: Changes, within_ms: int
) -> list[Offboarding]:
    """The records that replace the recent marks of namespaces that get their team back."""
    recent = recent_marks(state, policies, within_ms)
    teams = _teams(state, {mark.namespace for mark in recent}, changes)
    return [
        Offboarding(
            mark.namespace,
            mark.earlier_ms,
            undone_ms=mark.time_ms,
            released_ms=mark.released_ms,
            is_same_team=mark.team_since_ms is not None,
            team_since_ms=mark.team_since_ms,
            lost_ms=mark.lost_ms,
        )
        for mark in recent
        if teams[mark.namespace] == mark.team
    ]


def returning(
    state: State, policies: Sequence[NamespacePolicy], changes: Changes
) -> list[NamespacePolicy]:
    """The new policies of namespaces that have exactly the team they had when they lost theirs."""
    new = _granted_again(state, policies)
    teams = _teams(state, {each.name for each in new}, changes)
    named = (each for each in new if teams[each.name] != UNNAMED)
    return [each for each in named if teams[each.name] == state.access.offboarded[each.name].team]


def outcomes(
    state: State, policies: Sequence[NamespacePolicy], changes: Changes, within_ms: int
) -> Iterator[tuple[str, Offboarding]]:
    """Describes what becomes of the earlier runs of namespaces that get a policy again."""
    same = {each.name for each in returning(state, policies, changes)}
    undoable = {mark.namespace for mark in undone(state, policies, changes, within_ms)}
    for name in (each.name for each in _granted_again(state, policies)):
        mark = state.access.offboarded[name]
        if name in same:
            yield "earlier runs released", mark
            if name in undoable:
                yield "earlier runs stay hidden without tocsin access apply --reinstate", mark
        elif name in undoable:
            yield _REINSTATE_FIX, mark
            continue
        if mark.released_ms < replace(mark, is_same_team=name in same).handover_ms:
            text = "any waiting runs from before its tokens or bindings changed are withheld"
            if mark.team == UNNAMED:
                text = "any waiting runs from before this grant are withheld"
            yield f"{text}; {WITHHELD_FIX.format(subject=name)}", mark


def _granted_again(state: State, policies: Sequence[NamespacePolicy]) -> list[NamespacePolicy]:
    new = (each for each in policies if _is_unreleased(state, each.name) and not _is_empty(each))
    return [each for each in new if _is_empty(state.access.policy(each.name))]


def _is_unreleased(state: State, namespace: str) -> bool:
    mark = state.access.offboarded.get(namespace)
    return mark is not None and mark.released_ms < mark.time_ms and separates(state)


def released(state: State, policies: Sequence[NamespacePolicy]) -> list[Offboarding]:
    """The records that let the earlier runs of these namespaces start."""
    names = (each.name for each in policies if _is_unreleased(state, each.name))
    marks = map(state.access.offboarded.__getitem__, names)
    return [replace(mark, released_ms=mark.time_ms) for mark in marks]


def is_earlier(state: State, run: Run) -> bool:
    """Whether a run, or the parent whose input it shares, is from before an offboarding."""
    if not state.access.offboarded:
        return False
    return state.access.is_earlier(run.job, input_time_ms(state, run))


def is_foreign(state: State, run: Run) -> bool:
    """Whether a run is earlier, and may be another team's."""
    return is_earlier(state, run) and precedes_handover(state, run.job, input_time_ms(state, run))


def precedes_handover(state: State, job: str, time_ms: int) -> bool:
    return 0 < time_ms <= handover_ms(state, namespace_of(job))


def handover_ms(state: State, namespace: str) -> int:
    mark = state.access.offboarded.get(namespace)
    return (mark.handover_ms if mark else 0) or state.access.owner_ms("")


def input_time_ms(state: State, run: Run) -> int:
    child = run.origin.child
    return (run if child is None else state.runs.get(child.parent, run)).create_time_ms


def separates(state: State) -> bool:
    """Whether the rules treat earlier runs differently. Without access control, all may see all."""
    return state.access.enabled and state.schema >= schemas.EARLIER_RUNS


def is_apart(state: State, run: Run) -> bool:
    """Whether a waiting run must not take on newer work, which would then be hidden with it."""
    return separates(state) and is_earlier(state, run)


def ignores_key(state: State, run: Run) -> bool:
    """Whether a trigger with a run's key must leave that run alone."""
    return separates(state) and is_foreign(state, run)


def withholds(state: State, name: str) -> bool:
    """Whether the foreign runs of a namespace or job wait for an admin to release them."""
    mark = state.access.offboarded.get(namespace_of(name))
    if mark is None or mark.released_ms >= mark.handover_ms:
        return False
    return separates(state) and name not in state.access.all_watchers


def is_withheld(state: State, run: Run) -> bool:
    return bool(state.access.offboarded) and withholds(state, run.job) and is_foreign(state, run)


def reason(name: str) -> str:
    """Explains to users why the withheld runs of a job wait."""
    return f"withheld: created before namespace {namespace_of(name)} was offboarded"


def _is_empty(policy: NamespacePolicy) -> bool:
    return policy == NamespacePolicy(policy.name)


def _teams(state: State, namespaces: Collection[str], changes: Changes) -> dict[str, bytes]:
    """By namespace, a digest of the tokens and bindings with a role in it after the changes.

    A namespace without any has `UNNAMED`.
    """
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
    return {name: _digest(members[name]) for name in namespaces}


def _digest(members: set[bytes]) -> bytes:
    return hashlib.sha256(b"".join(sorted(members))).digest() if members else UNNAMED
