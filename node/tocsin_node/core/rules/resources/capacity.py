"""Measures the use of resources that namespaces share, and enforces their limits and quotas.

The resources are listed in `shares.RESOURCES`.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import filterfalse
from operator import attrgetter
from typing import Any, NamedTuple

from tocsin_node.core import schemas, shares
from tocsin_node.core.model import Cause, Job, Overlap, Run, WideKind, namespace_of
from tocsin_node.core.result import Reason, Rejected
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.fan_out import hosts
from tocsin_node.core.shares import Resource
from tocsin_node.core.store import access as access_store
from tocsin_node.core.store import sign_ins as sign_in_store
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.state import State
from tocsin_node.core.store.tally import Tally

CALENDARS_MAX = 10_000
BACKFILLS_MAX = 100  # active backfills, over all namespaces
UNLIMITED = 1 << 62
_ALLOW = Overlap.ALLOW  # reading a global is faster than reading an enum member
_NOTHING = shares.Holdings()
_NO_LISTS = Tally()
SUSPENDED = "scheduling is suspended for every namespace, because too many runs are pending"


class Share(NamedTuple):
    """A namespace's usage (`held`) of one resource. A limit or quota of 0 means none."""

    held: int
    quota: int
    total: int  # the usage of all namespaces together
    limit: int


class _Column(Mapping[str, int]):
    """A view of per-namespace objects that gives one attribute of each, and 0 for a missing key."""

    def __init__(self, objects: Mapping[str, Any], attribute: str = "held") -> None:
        self._objects, self._read = objects, attrgetter(attribute)

    def __getitem__(self, namespace: str) -> int:
        found = self._objects.get(namespace)
        return 0 if found is None else self._read(found)

    def __iter__(self) -> Iterator[str]:
        return iter(self._objects)

    def __len__(self) -> int:
        return len(self._objects)


class _Pending(_Column):
    """The pending runs that count toward the limit and quotas, by namespace."""

    def __init__(self, state: State) -> None:
        super().__init__(state.namespace_leases, "waiting")
        self._uncounted = _uncounted(state)
        self._holders = state.lines.holder_counts

    def __getitem__(self, namespace: str) -> int:
        count = super().__getitem__(namespace) - self._uncounted[namespace]
        return count + self._holders.held_by(namespace) if self._holders.total else count


def _pending(state: State) -> int:
    return len(state.waiting) + state.lines.holder_counts.total - _uncounted(state).total


def _uncounted(state: State) -> shares.Holdings:
    """Waiting deliveries of events take no room from other runs, so a dead receiver stops none."""
    return state.usage.deliveries if state.schema >= schemas.UNCOUNTED_DELIVERIES else _NOTHING


class _Payloads(Mapping[str, int]):
    """The payload bytes that count toward the limit and quotas, by namespace."""

    def __init__(self, state: State) -> None:
        self._stored = state.usage.payloads
        self._uncounted = _uncounted_lists(state)

    def __getitem__(self, namespace: str) -> int:
        return self._stored[namespace] - self._uncounted.held_by(namespace)

    def __iter__(self) -> Iterator[str]:
        return iter(self._stored)

    def __len__(self) -> int:
        return len(self._stored)


def payload_bytes(state: State) -> int:
    """The payload bytes that count toward the limit."""
    return state.usage.payloads.total - _uncounted_lists(state).total


def _uncounted_lists(state: State) -> Tally:
    """The lists of finished runs refuse no new work. They have their own limit, which evicts."""
    return state.usage.finished_lists if state.schema >= schemas.UNCOUNTED_LISTS else _NO_LISTS


class _Meter(NamedTuple):
    limit: Callable[[State], int]
    total: Callable[[State], int]
    held: Callable[[State], Mapping[str, int]]


def _backfills(state: State) -> Counter[str]:
    active = (each for each in state.wide_active.values() if each.kind is WideKind.BACKFILL)
    # A backfill's `subject` begins with its job's name, and so with the namespace.
    return Counter(namespace_of(each.subject) for each in active)


_METERS = {
    shares.JOBS: _Meter(
        lambda state: state.limits.jobs,
        lambda state: len(state.jobs),
        lambda state: state.jobs_by_namespace,
    ),
    shares.PENDING_RUNS: _Meter(
        lambda state: state.limits.pending_runs,
        _pending,
        _Pending,
    ),
    shares.PAYLOADS: _Meter(
        lambda state: state.byte_limits.payloads,
        payload_bytes,
        _Payloads,
    ),
    shares.CHECKPOINTS: _Meter(
        lambda state: state.byte_limits.checkpoints,
        lambda state: state.usage.checkpoints.total,
        lambda state: state.usage.checkpoints,
    ),
    shares.FENCES: _Meter(
        lambda state: state.limits.fences,
        lambda state: len(state.fences),
        lambda state: state.fences.held,
    ),
    shares.CALENDARS: _Meter(
        lambda state: CALENDARS_MAX,
        lambda state: len(state.calendars),
        lambda state: state.usage.calendars,
    ),
    shares.BACKFILLS: _Meter(
        lambda state: BACKFILLS_MAX, lambda state: _backfills(state).total(), _backfills
    ),
    shares.HOSTS: _Meter(
        lambda state: hosts.ROSTER_MAX,
        lambda state: len(state.roster.hosts),
        lambda state: state.roster.held,
    ),
    shares.SIGN_IN_SESSIONS: _Meter(
        lambda state: sign_in_store.SESSIONS_MAX,
        lambda state: len(state.access.sign_ins.sessions),
        lambda state: state.access.sign_ins.held,
    ),
    shares.FINISHED_RUNS: _Meter(
        lambda state: state.limits.finished_runs,
        lambda state: len(state.finished),
        lambda state: _Column(state.namespace_leases, "finished_count"),
    ),
    shares.OUTPUTS: _Meter(
        lambda state: state.byte_limits.outputs,
        lambda state: state.usage.output_bytes,
        lambda state: _Column(state.namespace_leases, "output_bytes"),
    ),
    shares.REQUEST_IDS: _Meter(
        lambda state: state.limits.request_ids,
        lambda state: len(state.requests),
        lambda state: _Column(state.requests.owners),
    ),
    shares.DEFINITION_EVENTS: _Meter(
        lambda state: access_store.EVENTS_MAX,
        lambda state: state.access.definition_events.count,
        lambda state: _Column(state.access.definition_events.owners),
    ),
    shares.RUN_EVENTS: _Meter(
        lambda state: access_store.EVENTS_MAX,
        lambda state: state.access.run_events.count,
        lambda state: _Column(state.access.run_events.owners),
    ),
}


def share(state: State, resource: Resource, namespace: str) -> Share:
    meter = _METERS[resource]
    held = meter.held(state)[namespace]
    return Share(held, quota(state, resource, namespace), meter.total(state), meter.limit(state))


def holdings(state: State, resource: Resource) -> Mapping[str, int]:
    """Returns a live view of a resource's usage by namespace.

    The view may list namespaces that use nothing. Request ids and access log events that belong to
    no namespace are counted under the key "" or `@principal`.
    """
    return _METERS[resource].held(state)


def held_by(state: State, resource: Resource, namespaces: Iterable[str]) -> int:
    return sum(map(holdings(state, resource).__getitem__, namespaces))


def reserved(state: State, resource: Resource) -> int:
    """How much of a resource is set aside for namespaces that are moving into this shard."""
    return sum(
        max(0, each.amounts.get(resource.name, 0) - held_by(state, resource, each.namespaces))
        for transfer in state.transfers.incoming.values()
        if (each := transfer.manifest) is not None
    )


def quota(state: State, resource: Resource, namespace: str) -> int:
    """A namespace's quota for any resource in `shares.RESOURCES`; 0 means no quota."""
    policy = state.access.namespaces.get(namespace)
    own: int = getattr(policy, resource.quota) if policy is not None and resource.quota else 0
    if resource is not shares.JOBS:
        return own
    general = state.limits.jobs_per_namespace
    if state.schema >= schemas.FAIR_LIMITS and general >= state.limits.jobs:
        # The cluster-wide `jobs_per_namespace` counts as a quota only if it is below the limit on
        # all jobs.
        return own
    return min(own or general, general)


def room(
    state: State, resource: Resource, namespace: str, ignored: tuple[int, int] = (0, 0)
) -> int:
    """How much more of a resource the cluster's limit allows a namespace, ignoring its quota.

    `ignored` is usage that does not count: that of all namespaces, and that of this one.
    """
    meter = _METERS[resource]
    limit, total = meter.limit(state), meter.total(state)
    if not limit:
        return UNLIMITED
    if state.schema < schemas.FAIR_LIMITS:
        return max(0, limit - total)
    if resource is shares.PENDING_RUNS:
        total = counted_pending(state)
    if state.transfers.incoming:
        total += reserved(state, resource)
    held = meter.held(state)[namespace] - ignored[1]
    return shares.room(limit=limit, total=total - ignored[0], held=held)


def room_for_deliveries(state: State, namespace: str, ignored: tuple[int, int] = (0, 0)) -> int:
    """Like `room`, for runs that deliver events. They are judged with all waiting runs."""
    others = _uncounted(state)
    ignored = ignored[0] - others.total, ignored[1] - others[namespace]
    return room(state, shares.PENDING_RUNS, namespace, ignored)


def room_for_children(state: State, namespace: str) -> int:
    """How many child runs fit at once within a namespace's limit and quota of pending runs."""
    own, free = (
        share(state, shares.PENDING_RUNS, namespace),
        room(state, shares.PENDING_RUNS, namespace),
    )
    if state.schema >= schemas.SHARED_FIXED_LIMITS and own.limit:
        total = counted_pending(state)
        free = min(free, shares.step_room(limit=own.limit, total=total, held=own.held))
    return min(free, own.quota - own.held) if own.quota else free


def counted_pending(state: State) -> int:
    """The number of pending runs that count toward the ceiling, at which no job fires.

    The ceiling is 125 % of the cluster's limit on pending runs. Runs that a job's `after` setting
    creates are never refused, so one namespace alone can exceed the limit. Its runs beyond the
    limit are not counted, so that other namespaces can still use the room between the limit and the
    ceiling. `upstream_refusal` keeps that excess from growing.
    """
    limit, total = state.limits.pending_runs, _pending(state)
    if total < shares.ceiling(limit) or state.schema < schemas.FAIR_LIMITS:
        return total
    held = holdings(state, shares.PENDING_RUNS)
    # Finding the namespace with the most pending runs scans all namespaces, so cache the answer by
    # log index. Read requests also fill this cache, on only some replicas. The replicas still
    # agree, because a read caches a value only for a log entry that is already fully applied.
    if state.usage.most_pending[0] != state.index:
        state.usage.most_pending = state.index, shares.largest(held)
    return total - max(0, held[state.usage.most_pending[1]] - limit)


def refusal(state: State, resource: Resource, name: str, added: int = 1) -> Rejected | None:
    """Why the namespace of a job, run or calendar may not add to a resource; None if it may."""
    if added <= 0:
        return None
    namespace = namespace_of(name)
    most = quota(state, resource, namespace)
    if most and holdings(state, resource)[namespace] + added > most:
        message = f"namespace {namespace} has reached its limit of {resource.amount(most)}"
        if resource.in_bytes:
            message = (
                f"adding {shares.size_text(added)} would exceed the quota of namespace "
                f"{namespace}: {resource.amount(most)}"
            )
        return _rejected(state, resource, message, resource.quota)
    return limit_refusal(state, resource, name, added)


def limit_refusal(state: State, resource: Resource, name: str, added: int = 1) -> Rejected | None:
    """Why the cluster's limit forbids adding to a resource, or None. Quotas are not checked."""
    meter = _METERS[resource]
    limit, total = meter.limit(state), meter.total(state)
    if state.transfers.incoming:
        total += reserved(state, resource)
    if total + added <= limit:
        return None
    if added <= room(state, resource, namespace := namespace_of(name)):
        if resource is shares.PENDING_RUNS and is_near_ceiling(state):
            return upstream_refusal(state, run.job if (run := state.runs.get(name)) else name)
        return None
    message = f"the cluster has reached its limit of {resource.amount(limit)}"
    if resource.in_bytes:
        message = (
            f"adding {shares.size_text(added)} would exceed limits.{resource.setting} "
            f"({shares.size_text(limit)}): the cluster holds {shares.size_text(total)}"
        )
    held = meter.held(state)[namespace]
    if state.schema >= schemas.FAIR_LIMITS and shares.is_large(limit=limit, held=held):
        own = shares.size_text(held) if resource.in_bytes else f"{held} of them"
        message += f", and namespace {namespace} holds {own}"
    return _rejected(state, resource, message, resource.setting or resource.name)


def admits(state: State, limit: int, names: Collection[str], name: str) -> bool:
    """Whether job `name` may be added to a list of dependent jobs or of subscriptions.

    `names` are the jobs in that list now. From schema 7, a namespace that has few of them may add
    more even after `limit` is reached (see `shares.room`).
    """
    if len(names) < limit or state.schema < schemas.SHARED_FIXED_LIMITS:
        return len(names) < limit
    namespace = namespace_of(name)
    held = sum(namespace_of(each) == namespace for each in names)
    return shares.room(limit=limit, total=len(names), held=held) > 0


def _rejected(state: State, resource: Resource, message: str, limit: str) -> Rejected:
    names_limit = state.schema >= schemas.FAIR_LIMITS or resource.in_bytes
    return Rejected(Reason.QUOTA_EXCEEDED, message, {"limit": limit} if names_limit else {})


def firing_room(state: State) -> int:
    """How many more runs may wait before firing stops for every namespace."""
    limit = state.limits.pending_runs
    return (
        shares.ceiling(limit) if state.schema >= schemas.FAIR_LIMITS else limit
    ) - counted_pending(state)


def must_coalesce(state: State, namespace: str) -> bool:
    """Whether a namespace's new occurrences must be merged into runs that already wait.

    They must when the cluster's limit on pending runs is reached, and the namespace uses at least a
    tenth of that limit or has used up its quota. The namespace's jobs still fire on time.
    """
    if _pending(state) < state.limits.pending_runs or state.schema < schemas.FAIR_LIMITS:
        return False
    own = share(state, shares.PENDING_RUNS, namespace)
    return shares.is_large(limit=own.limit, held=own.held) or 0 < own.quota <= own.held


def has_too_many_snoozes(state: State, own: RunIndex) -> bool:
    """Whether a job has snoozing runs, and its namespace is at its limit or quota of pending runs.

    The job's next scheduled run then stays unstarted, and covers later times. If it started and
    snoozed, each time would add a run, because a started run covers nothing more. The same goes
    for runs that workers keep releasing.
    """
    if not own.snoozed or state.schema < schemas.BOUNDED_SNOOZES:
        return False
    namespace = own.namespace.scope[1]
    used = share(state, shares.PENDING_RUNS, namespace)
    if not (0 < used.quota <= used.held or must_coalesce(state, namespace)):
        return False
    # Those that wait for an admin may never end, so nothing waits for them.
    return any(
        not (
            offboarding.is_withheld(state, run)
            or state.access.lacks_grant(run.template.queue, run.job)
        )
        for run in map(state.runs.__getitem__, own.active)
        if run.may_wait_forever
    )


def waits_for_snoozes(state: State, run: Run) -> bool:
    """Whether `has_too_many_snoozes` keeps a run unstarted. Other policies have their own bound."""
    if run.template.overlap is not _ALLOW:
        return False
    own = state.run_indexes.get(run.job)
    if own is None or not has_too_many_snoozes(state, own):
        return False
    if run.name not in state.runs:  # See `stops.of_next_run`.
        return run.nominal_time_ms is not None
    return run.name in own.scheduled and not run.is_rerun


def is_near_ceiling(state: State) -> bool:
    """Whether pending runs are at least halfway from their limit to `shares.ceiling`."""
    limit = state.limits.pending_runs
    return state.schema >= schemas.FAIR_LIMITS and 2 * _pending(state) >= limit + shares.ceiling(
        limit
    )


def upstream_refusal(state: State, job: str) -> Rejected | None:
    """Rejects a new run of a job if it could add to a backlog of the jobs that run `after` it.

    Runs that `after` creates are never refused by the limit on pending runs. Without this check,
    pending runs could reach 125 % of that limit (`shares.ceiling`), where firing stops for every
    namespace. Call this only if `is_near_ceiling` is true.
    """
    if job not in state.dependants:
        return None
    if must_coalesce(state, namespace := namespace_of(job)):
        message = f"other jobs run after it, and namespace {namespace} has too many pending runs"
    # Do not name the other namespace in the message, as the caller may lack access to it.
    elif _feeds_backlog(state, job):
        message = f"a job that runs after {job} is in a namespace with too many pending runs"
    else:
        return None
    return _rejected(state, shares.PENDING_RUNS, message, shares.PENDING_RUNS.setting)


def fixed_delay_refusal(state: State, run: Run) -> Rejected | None:
    """Why a fixed delay's run must wait for the jobs that run after it, as a schedule would."""
    is_limited = run.cause is Cause.FIXED_DELAY and is_near_ceiling(state)
    return upstream_refusal(state, run.job) if is_limited else None


def _feeds_backlog(state: State, job: str) -> bool:
    """Whether any job that runs after `job`, directly or indirectly, has a backlog.

    A job has a backlog if it has unfinished runs, and its namespace uses at least a tenth of the
    cluster's limit on pending runs.
    """
    limit, held = state.limits.pending_runs, holdings(state, shares.PENDING_RUNS)
    seen, queue = {job}, [job]
    while queue:
        for name in filterfalse(seen.__contains__, state.dependants.get(queue.pop(), ())):
            is_large = shares.is_large(limit=limit, held=held[namespace_of(name)])
            if is_large and any(each.get(name, ()) for each in (state.pending, state.active)):
                return True
            seen.add(name)
            queue.append(name)
    return False


def job_notes(state: State, job: Job) -> list[str]:
    """Returns notes for users on how reached limits and quotas affect a job now."""
    firing = firing_note(state, job)
    if not firing and is_near_ceiling(state) and (held_back := upstream_refusal(state, job.name)):
        firing = held_back.message
    effects = {shares.PAYLOADS: "new and larger payloads"}
    if not firing:
        effects[shares.PENDING_RUNS] = "triggers"
    if state.active.get(job.name, ()):
        effects |= {shares.CHECKPOINTS: "larger checkpoints", shares.FENCES: "new fences"}
    notes, namespace = [firing] if firing else [], namespace_of(job.name)
    for resource, effect in effects.items():
        if full := _full_setting(state, resource, namespace):
            how = "nearly reached, so {} may be" if resource.in_bytes else "reached, so {} are"
            notes.append(f"{full} is {how.format(effect)} rejected")
    return notes


def _full_setting(state: State, resource: Resource, namespace: str) -> str:
    """The name of the quota or limit that a namespace has used up for a resource; "" if none."""
    own = share(state, resource, namespace)
    if shares.is_full(resource, limit=own.quota, total=own.held):
        return f"{resource.quota} of namespace {namespace}"
    most = own.total + room(state, resource, namespace)
    is_full = shares.is_full(resource, limit=most, total=own.total)
    return f"limits.{resource.setting}" if is_full else ""


def firing_note(state: State, job: Job) -> str:
    """A note for users if the limit on pending runs delays or merges a job's runs; else ""."""
    if job.paused or job.next_time_ms is None:
        return ""
    if firing_room(state) <= 0:
        return f"{SUSPENDED} (limits.pending_runs)"
    namespace = namespace_of(job.name)
    if not must_coalesce(state, namespace):
        return ""
    held = holdings(state, shares.PENDING_RUNS)[namespace]
    effect = "a waiting run covers new occurrences"
    if job.template.needs_every_time:
        effect = "new occurrences wait for earlier runs"
    return (
        f"limits.pending_runs is reached and namespace {namespace} has {held} pending runs, so "
        f"{effect} and triggers are rejected"
    )


def alarms(state: State) -> Iterator[str]:
    """Yields an alarm for each resource that is full and therefore refuses additions.

    A resource that makes room by evicting old items raises no alarm, because it is normally full.
    """
    for resource, meter in _METERS.items():
        is_full = shares.is_full(resource, limit=meter.limit(state), total=meter.total(state))
        if is_full and resource.when_full is shares.WhenFull.REFUSE:
            yield shares.full_alarm(resource, meter.held(state))
    yield from hosts.full_queues(state)
    if firing_room(state) <= 0:
        yield SUSPENDED


def follower_alarms(
    followers: Mapping[str, Collection[str]], limit: int, label: str
) -> Iterator[str]:
    """Yields an alarm for each job or namespace at its limit of dependants or subscriptions.

    There is no alarm if the largest share of those dependants or subscriptions belongs to the
    namespace that they depend on or watch.

    Args:
        followers: `State.dependants` or `State.subscriptions`.
    """
    if max(map(len, followers.values()), default=0) < limit:
        return
    for name in sorted(name for name, each in followers.items() if len(each) >= limit):
        largest = shares.largest(Counter(map(namespace_of, followers[name])))
        if largest != namespace_of(name):
            yield (
                f"the limit on {label} of {name or 'the cluster'} is reached; "
                f"namespace {largest} holds the most"
            )
