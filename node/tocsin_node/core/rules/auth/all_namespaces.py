"""Ensures that only admins can see the events of a subscription to all namespaces.

Such a subscription is stored in `ADMIN_NAMESPACE`, and creating one closes that namespace to
everyone but admins. The namespace stays in the home shard, which copies the subscription to the
other shards (see sharding/relay.py). No other namespace may use the subscription's queue, because
that namespace's workers would then receive the events of all namespaces.
"""

from collections.abc import Iterable, Iterator, Mapping

from tocsin_node.core.access import ADMIN_NAMESPACE, Binding, NamespacePolicy, Principal
from tocsin_node.core.model import ALL_WATCHERS, DEFAULT_NAMESPACE, JobSpec, RunState
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.sharding import ownership
from tocsin_node.core.sharding import HOME
from tocsin_node.core.store.state import State

_NAMED_MAX = 5
_TEAM_ROLES = frozenset(
    f"{role}:{ADMIN_NAMESPACE}" for role in ("viewer", "operator", "editor", "owner")
)


def is_for_all(spec: JobSpec) -> bool:
    return spec.notify is not None and spec.notify.all_namespaces


def reserved_queues(state: State) -> list[str]:
    names = state.subscriptions.get(ALL_WATCHERS, ())
    return [state.subscription(name).template.queue for name in names]


def job_refusal(state: State, name: str, spec: JobSpec) -> Rejected | None:
    """Why a subscription to all namespaces cannot be created or updated; None if it can.

    Returns None for any other job. An update cannot turn the all-namespaces setting off.
    """
    access = state.access
    if not is_for_all(spec):
        if name not in access.all_watchers:
            return None
        message = (
            f"{name} watches all namespaces, and an update cannot turn that off; keep "
            "--all-namespaces (notify_all_namespaces in a job file), or delete it first"
        )
        return Rejected(Reason.PERMISSION_DENIED, message)
    if state.sharding.shard_id != HOME:
        message = (
            "a subscription to all namespaces must be in the home shard; first run: "
            f"tocsin shard move {ADMIN_NAMESPACE} --to {HOME}"
        )
        return Rejected(Reason.SHARDS_TIED, message, {"namespace": ADMIN_NAMESPACE})
    if (move := state.moves.unfinished()) is not None and ADMIN_NAMESPACE in move.namespaces:
        return ownership.moving(ADMIN_NAMESPACE)
    problems, detail = [], {}
    if teams := _teams(access.namespaces, spec.queue):
        detail["queue"] = spec.queue
        problems.append(
            f"queue {spec.queue} is granted to {_some(teams)}, whose workers would receive every "
            "team's errors; choose a queue that no team has, such as admin-notifications"
        )
    records: Iterable[Principal | Binding] = (
        *access.principals.values(),
        *access.sign_ins.bindings.values(),
    )
    if not access.is_admin_closed and (holders := _role_holders(records)):
        problems.append(
            f"it would close namespace {ADMIN_NAMESPACE} to everyone but admins; first remove the "
            f"roles in that namespace from {_some(holders)}"
        )
    if not problems:
        return None
    message = f"{name} watches all namespaces: {'. Also, '.join(problems)}"
    return Rejected(Reason.PERMISSION_DENIED, message, detail)


def grant_refusal(
    state: State, policies: Mapping[str, NamespacePolicy], records: Iterable[Principal | Binding]
) -> Rejected | None:
    """Rejects an access change that would expose a subscription to all namespaces to non-admins.

    A change would do so by granting the subscription's queue to another namespace, or by giving out
    a role in `ADMIN_NAMESPACE`.

    Args:
        policies: every stored policy as it would be after the change.
        records: the principals and bindings that the change sets.
    """
    problems = [
        f"queue {queue} cannot be granted to {_some(teams)}, because {name} uses it to deliver "
        f"every team's errors; grant another queue, or {fix}"
        for name in sorted(state.access.all_watchers)
        for queue, fix in _queues(state, name)
        if (teams := _teams(policies, queue))
    ]
    if holders := _role_holders(records):
        problems.append(
            f"{_some(holders)} cannot have a role in namespace {ADMIN_NAMESPACE}, which is only "
            "for admins"
        )
    return Rejected(Reason.PERMISSION_DENIED, ". Also, ".join(problems)) if problems else None


def _queues(state: State, name: str) -> Iterator[tuple[str, str]]:
    """Yields each queue on which a subscription's events can still be delivered.

    Each queue comes with advice for users on how to make the subscription stop using it.
    """
    current = state.jobs[name].template.queue
    yield current, "give the subscription another"
    pending = map(state.runs.__getitem__, state.pending.get(name, ()))
    runs = (run for run in (*state.ordinary_runs(name), *pending) if not run.stage.extra)
    earlier = {run.template.queue for run in runs if run.state is not RunState.SUCCEEDED}
    for queue in sorted(earlier - {current}):
        yield queue, "first resend its undelivered events with tocsin run retry --current"


def _teams(policies: Mapping[str, NamespacePolicy], queue: str) -> list[str]:
    found = {name for name, policy in policies.items() if queue in policy.queues}
    if queue == "default" and DEFAULT_NAMESPACE not in policies:
        found.add(DEFAULT_NAMESPACE)
    return [f"namespace {name}" for name in sorted(found - {ADMIN_NAMESPACE})]


def _role_holders(records: Iterable[Principal | Binding]) -> list[str]:
    return sorted(
        f"{'binding' if isinstance(each, Binding) else 'principal'} {each.name}"
        for each in records
        if not _TEAM_ROLES.isdisjoint(each.roles)
    )


def _some(names: list[str]) -> str:
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(names[:_NAMED_MAX]) + more
