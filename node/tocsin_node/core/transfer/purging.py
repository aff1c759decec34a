"""Deletes a namespace's data after it has moved away. It records no events or evictions."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from msgspec.structs import replace

from tocsin_node.core.model import ScopeKind
from tocsin_node.core.rules.sharding import fence_ties
from tocsin_node.core.rules.undone_work import undone_jobs
from tocsin_node.core.sharding import Phase
from tocsin_node.core.store.history import drop_calendar
from tocsin_node.core.store.jobs import drop_job
from tocsin_node.core.store.runs import remove_run
from tocsin_node.core.store.state import State
from tocsin_node.core.transfer.exporting import is_own_request, operation_namespace

STEP_RECORDS = 2_000


def has_data(state: State, namespace: str) -> bool:
    """Whether this shard stores any movable data of a namespace, ignoring staged copies."""
    return (
        namespace in state.jobs_by_namespace
        or namespace in state.usage.calendars
        or (ScopeKind.NAMESPACE, namespace) in state.gates
        or namespace in state.retention.evicted
        or namespace in state.transfers.halts
        or namespace in state.incidents.by_namespace
        or namespace in state.requests.floors
        or namespace in state.removed.by_namespace
        or namespace in state.deleted_schedules.by_namespace
        or bool(state.undone.within(namespace))
        or any(_request_ids(state, namespace))
        or any(_operations(state, namespace))
        or any(_fences(state, namespace))
    )


def purge_step(state: State, namespace: str, jobs: Sequence[str] = ()) -> bool:
    """Removes part of the data of a namespace that this shard no longer owns. True when done.

    Args:
        jobs: if not empty, this step removes only these jobs, starting with the last in the list.
            The leader supplies them so that replicas need not scan all jobs.
    """
    record = state.sharding.ownership.get(namespace)
    if record is None or record.phase in (Phase.ACTIVE, Phase.QUIET, Phase.SEALED):
        return True
    if record.phase is Phase.RECEIVING:
        # The namespace is moving back to this shard, and `install_step` will remove its old data.
        return True
    if not jobs:
        return remove_some(state, [namespace])
    # This entry keeps `has_data` true until `_removals` has deleted everything else.
    state.retention.evicted.setdefault(namespace, 0)
    prefix = f"{namespace}/"
    _take_step(_remove_listed(state, [name for name in jobs if name.startswith(prefix)]))
    state.transfers.purging.pop(namespace, None)
    return False


def remove_some(state: State, namespaces: Iterable[str]) -> bool:
    """Removes some of the namespaces' data without checking ownership. True when none is left."""
    return _take_step(chain.from_iterable(_removals(state, name) for name in namespaces))


def _take_step(removals: Iterator[None]) -> bool:
    """Performs up to `STEP_RECORDS` removals. Returns True if none are left."""
    return sum(1 for _ in islice(removals, STEP_RECORDS)) < STEP_RECORDS


def _removals(state: State, namespace: str) -> Iterator[None]:
    """Yields after each record that it removes. The order depends only on the replicated state."""
    if not has_data(state, namespace):
        return
    # The `evicted` entry is removed last. Until then it keeps `has_data` true, even for records
    # that `has_data` does not check.
    state.retention.evicted.setdefault(namespace, 0)
    prefix = f"{namespace}/"
    yield from _remove_jobs(state, namespace)
    for name in [name for name in state.calendars if name.startswith(prefix)]:
        drop_calendar(state, name)
        yield
    while ids := list(islice(_request_ids(state, namespace), STEP_RECORDS // 4 + 1)):
        state.requests.remove(namespace, ids)
        yield from (None for _ in ids)
    for name in [name for name in state.deadlines if name.startswith(prefix)]:
        del state.deadlines[name]
        yield
    for resource in list(_fences(state, namespace)):
        state.fences.remove(resource)
        yield
    for host in [host for host in state.roster.hosts.values() if host.missed]:
        missed = tuple(each for each in host.missed if not each.job.startswith(prefix))
        if missed != host.missed:
            state.roster.put(replace(host, missed=missed))
            yield
    for id_ in list(_operations(state, namespace)):
        for table in state.wide, state.wide_active, state.reruns:
            table.pop(id_, None)
    if (ScopeKind.NAMESPACE, namespace) in state.gates:
        state.drop_gate((ScopeKind.NAMESPACE, namespace))
    state.requests.floors.pop(namespace, None)
    state.removed.drop(prefix)
    state.deleted_schedules.drop(prefix)
    undone_jobs.erase(state, prefix)
    state.transfers.halts.pop(namespace, None)
    state.incidents.by_namespace.pop(namespace, None)
    state.retention.evicted.pop(namespace, None)
    yield


def _remove_jobs(state: State, namespace: str) -> Iterator[None]:
    """Removes a namespace's jobs, newest first.

    No index lists jobs by namespace, so their names are found by one scan and then cached.
    """
    cache = state.transfers.purging
    if namespace not in cache and namespace in state.jobs_by_namespace:
        prefix = f"{namespace}/"
        cache[namespace] = [name for name in state.jobs if name.startswith(prefix)]
    for _ in _remove_listed(state, cache.get(namespace, [])):
        if namespace not in state.jobs_by_namespace:
            # Drop the cache before yielding, because the caller may never resume this generator.
            cache.pop(namespace, None)
        yield


def _remove_listed(state: State, names: list[str]) -> Iterator[None]:
    """Pops each name from the end of `names`, and deletes that job and its runs if they exist."""
    while names:
        yield from _remove_runs(state, names[-1])
        if (job := names.pop()) in state.jobs:
            state.pauses.pop(job, None)
            drop_job(state, job)
            yield


def _remove_runs(state: State, job: str) -> Iterator[None]:
    own = state.run_indexes.get(job)
    for index in filter(None, (own and own.children, own)):
        for name in list(islice(index.runs, STEP_RECORDS)):
            if (child := remove_run(state, name).origin.child) is not None:
                state.families.leave_lane((job, child.host), name)
            state.deadlines.pop(name, None)
            yield


def _request_ids(state: State, namespace: str) -> Iterator[str]:
    owner = state.requests.owners.get(namespace)
    return (id_ for id_ in (owner.ids if owner else ()) if is_own_request(state.requests[id_]))


def _operations(state: State, namespace: str) -> Iterator[int]:
    yield from (id_ for id_, each in state.wide.items() if operation_namespace(each) == namespace)
    prefix = f"{namespace}/"
    yield from (id_ for id_, each in state.reruns.items() if each.jobs[0].job.startswith(prefix))


def _fences(state: State, namespace: str) -> Iterator[str]:
    prefix, fences = f"{namespace}/", state.fences
    # Narrow the fences down by prefix first, because calling `fence_namespace` for every fence of
    # the shard would take too long.
    if namespace in fences.held:
        likely = [
            r for r, fence in fences.items() if r.startswith(prefix) or fence.run.startswith(prefix)
        ]
    else:
        likely = [r for r in fences if r.startswith(prefix)]
    return (each for each in likely if fence_ties.fence_namespace(state, fences[each]) == namespace)
