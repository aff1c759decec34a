"""Moves namespaces between two `State`s without Raft, and compares what they hold."""

from collections import Counter

from msgspec.structs import replace

from tests.support.histories import usage
from tocsin_node.core import machine, transfer
from tocsin_node.core.model import namespace_of
from tocsin_node.core.rules.by_request import held_keys
from tocsin_node.core.rules.sharding.fence_ties import fence_namespace
from tocsin_node.core.sharding import Ownership, Phase
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.results import ResultReader
from tocsin_node.core.store.state import State


def entry(state, step, *arguments):
    """Applies a function as the only command of an entry that evicts nothing."""
    state.begin_entry(state.index + 1, state.time_ms)
    result = step(state, *arguments)
    held_keys.release(state, ())
    state.end_entry()
    return result


def idle(state):
    """An entry without commands, which only evicts."""
    machine.apply_entry(state, state.log_index + 1, state.time_ms, [])


def set_phase(state, namespaces, epoch, phase):
    for namespace in namespaces:
        state.sharding.put(Ownership(namespace, epoch, phase))


def empty_like(source):
    """A new shard of the same cluster."""
    target = State()
    target.schema, target.limits, target.tzdata = source.schema, source.limits, source.tzdata
    return target


def stage_all(target, epoch, pieces):
    """Returns the digest."""
    digest = b""
    for number, piece in enumerate(filter(None, pieces)):
        assert entry(target, transfer.stage, epoch, number, piece) is None
        digest = transfer.chain(digest, piece)
    return digest


def copy(source, target, namespaces, epoch=1):
    """Seals, stages and verifies. Returns the refusal, if there is one."""
    set_phase(source, namespaces, epoch, Phase.SEALED)
    set_phase(target, namespaces, epoch, Phase.RECEIVING)
    target.time_ms = max(target.time_ms, source.time_ms)
    digest = stage_all(target, epoch, transfer.export(source, namespaces))
    return entry(target, transfer.verify, epoch, digest)


def finish(state, step, *arguments):
    """Repeats a step until it is done. A replica that loads a snapshot before each must agree.

    Returns:
        That replica, and the number of steps.
    """
    twin, steps, is_done = state, 0, False
    while not is_done:
        twin = restore(snapshot(twin))
        is_done, steps = entry(state, step, *arguments), steps + 1
        assert entry(twin, step, *arguments) == is_done
        if not is_done:
            idle(state)
            idle(twin)
        assert snapshot(twin) == snapshot(state)
    return twin, steps


def install(target, namespaces, epoch=1):
    """Installs and activates. Returns the replica of `finish`."""
    twin, _ = finish(target, transfer.install_step, epoch)
    for state in target, twin:
        set_phase(state, namespaces, epoch, Phase.ACTIVE)
        state.sharding.index_offset = 0  # the generators of histories use `state.index`
    assert derived(target) == derived(twin) == derived(restore(snapshot(target)))
    return twin


def purge(source, namespaces, epoch=1):
    set_phase(source, namespaces, epoch, Phase.RELEASED)
    for namespace in namespaces:
        twin, _ = finish(source, transfer.purge_step, namespace)
        assert not transfer.has_data(source, namespace)
        assert not any(view(source, namespace).values())
        assert derived(source) == derived(twin) == derived(restore(snapshot(source)))


def move(source, namespaces=("default",), target=None, epoch=1):
    """A whole move with every check. Returns the target."""
    target = target or empty_like(source)
    before = [view(source, name) for name in namespaces]
    assert copy(source, target, namespaces, epoch) is None
    install(target, namespaces, epoch)
    assert [view(target, name) for name in namespaces] == before
    purge(source, namespaces, epoch)
    return target


def view(state, namespace):
    """What can be observed of a namespace, by snapshot table. Ids of operations may change."""

    def own(table):
        return {name: row for name, row in table.items() if namespace_of(name) == namespace}

    def by_name(table):
        return {key: row for key, row in table.items() if namespace_of(key[0]) == namespace}

    jobs, operations = own(state.jobs), {id_: each.time_ms for id_, each in state.reruns.items()}
    indexes = [each for job in jobs for each in _indexes(state, job) if each.runs]
    return {
        "jobs": jobs,
        "versions": {key: (past.spec, past.uses) for key, past in by_name(state.versions).items()},
        "ledger": {
            name: (each.floor_ms, each.ranges, each.spans)
            for name in jobs
            for each in [state.ledger[name]]
        },
        "runs": {
            name: (replace(run, origin=replace(run.origin, rerun=0)), operations.get(rerun))
            for name, run in own(state.runs).items()
            for rerun in [run.origin.rerun]
        },
        "finished": {
            each.name: [list(names) for names in (each.runs, each.done, each.failed)]
            for each in indexes
        },
        "results": {
            name: [
                ResultReader(state, job).at(time_ms)
                for kept in state.ledger[name].ranges
                for time_ms in (kept.from_ms, kept.to_ms)
            ]
            for name, job in jobs.items()
        },
        "calendars": own(state.calendars),
        "calendar_versions": by_name(state.calendar_versions),
        "fences": {
            name: fence
            for name, fence in state.fences.items()
            if fence_namespace(state, fence) == namespace and fence.end_time_ms > state.time_ms
        },
        "requests": {
            id_: replace(state.requests[id_], index=0)
            for id_ in getattr(state.requests.owners.get(namespace), "ids", ())
        },
        "request_floors": own(state.requests.floors),
        "gates": state.gates.get(("namespace", namespace)),
        "wide": [
            replace(each, id=0)
            for each in state.wide.values()
            if namespace_of(each.subject) == namespace
        ],
        "reruns": [
            replace(each, id=0)
            for each in state.reruns.values()
            if namespace_of(each.jobs[0].job) == namespace
        ],
        "hosts": {
            (key, missed)
            for key, host in state.roster.hosts.items()
            for missed in host.missed
            if namespace_of(missed.job) == namespace
        },
        "evicted": own(state.retention.evicted),
        "halts": own(state.transfers.halts),
        "removed": list(state.removed.rows([namespace])),
        "deleted_schedules": list(state.deleted_schedules.rows([namespace])),
        "used_keys": own(state.used_keys),
        "chains": own(state.chains),
        "baselines": own(state.baselines),
        "owed": own(state.owed),
        "incidents": state.incidents.within(namespace),
        **{
            name: own(getattr(state, name))
            for name in (
                "pauses",
                "deadlines",
                "streaks",
                "reported",
                "dropped_events",
                "dropped_runs",
                "last_runs",
                "dismissed",
                "pause_times",
                "withheld",
                "last_edits",
                "last_input_edits",
                "undone",
                "unlisted_until",
                "runs_dismissed_until",
                "updates",
                "merged_periods",
                "reminder_days",
                "write_offs",
            )
        },
        "witnesses": {
            name: rows
            for name, rows in own(state.witnesses).items()
            if name in state.subscriptions or namespace in state.subscriptions
        },
        # A shard records this for unwatched jobs too, but only while it has any subscription.
        "failing": {
            name: index
            for name, index in own(state.failing).items()
            if name in state.subscriptions or namespace in state.subscriptions
        },
    }


def _indexes(state, job):
    own = state.run_indexes.get(job)
    return filter(None, (own, own and own.children))


def derived(state):
    """The indexes, usage and eviction order, in a form that does not depend on their history."""
    ends = [state.runs[name].end_index for part in state.finished.pieces() for name in part]
    assert ends == sorted(ends)
    shelves = {}
    for name in "finished", "outputs":
        for namespace, shelf in getattr(state.usage, name).items():
            if parts := [
                list(part) for part in (shelf.fresh, shelf.spared, shelf.released) if part
            ]:
                shelves[name, namespace] = parts
    families = state.families
    return {
        "shelves": shelves,
        "unshelved": state.usage.oldest_outputs(),
        "usage": usage(state),
        "due": sorted(job.name for job in state.due.jobs(2**60, len(state.jobs))),
        "runs": {
            each.name: [sorted(getattr(each, name)) for name in ("pending", "scheduled", "active")]
            + [each.leased, each.outdated, each.max_held]
            for job in state.jobs
            for each in _indexes(state, job)
            if each.runs
        },
        "uses": {key: past.uses for key, past in state.versions.items()},
        "families": [families.children, families.orphans, families.lanes, families.started],
        "alerts": (state.alerts.raised, +Counter(state.alerts.raised_by_namespace)),
        "successes": (vars(state.successes), state.relay.success_count),
        "undelivered": (state.undelivered.subjects, state.relay.subjects),
        "waiting": sorted(state.waiting),
        "lines": {key: list(state.lines.runs(key)) for key in state.lines},
        "failed": {job: list(names) for job, names in state.failed.items()},
        "links": (state.links.queue_jobs, state.links.pairs, state.links.deadline_queues),
        **{
            name: getattr(state, name)
            for name in (
                "calendar_jobs",
                "calendar_uses",
                "dependants",
                "failed_count",
                "key_limits",
                "prefix_jobs",
                "needed_by",
                "subscriptions",
                "tombstones",
                "wide_active",
            )
        },
    }
