"""Stores and removes jobs, and keeps the indexes over jobs consistent."""

from collections import defaultdict
from collections.abc import Hashable
from typing import TypeVar

from tocsin_node.core.job_traits import has_links
from tocsin_node.core.model import (
    ALARM_EVENTS,
    ALARM_WATCHERS,
    ALL_WATCHERS,
    Job,
    Notify,
    namespace_of,
)
from tocsin_node.core.store import after_results
from tocsin_node.core.store.history import keep_version, leave_version, use_calendars
from tocsin_node.core.store.job_tables import JOB_TABLES
from tocsin_node.core.store.keys import index_key, unindex_key
from tocsin_node.core.store.run_index import OrderedSet
from tocsin_node.core.store.state import State

_K = TypeVar("_K", bound=Hashable)


def put_job(state: State, job: Job) -> None:
    before = state.jobs.get(job.name)
    if before is None:
        add_jobs(state, [job.name], [job])
    else:
        if added_bytes := len(job.payload) - len(before.payload):
            state.usage.payloads.add(namespace_of(job.name), added_bytes)
        changed = before.template is not job.template or before.deleted != job.deleted
        moved = before.due_time_ms != job.due_time_ms or before.paused != job.paused
        if changed:
            unindex_key(state, before)
            state.links.count_queue(job.template.queue, namespace_of(job.name), +1)
            state.links.count_queue(before.template.queue, namespace_of(job.name), -1)
            _index_after(state, before, job)
        if changed or moved:
            state.due.leave(before)
        if before.version != job.version:
            use_calendars(state, job.template, +1)
            keep_version(state, before)
            state.extras.version_ended(before)
        state.jobs[job.name] = job
        if (own := state.run_indexes.get(job.name)) is not None:
            own.max_held, own.watched = job.template.max_concurrent_runs, job.is_watched
            if own.children is not None:
                own.children.max_held = job.template.max_parallel
        if changed or moved:
            state.due.add(job)
        if changed:
            index_key(state, job)
    if job.template.after:
        after_results.job_defined(state, before, job)
    if job.deleted:
        state.tombstones[job.name] = None
    if job.watch is not None or (before is not None and before.watch is not None):
        state.alerts.index(job)
    state.changed_jobs[job.name], state.has_edits = job, True


def add_jobs(state: State, names: list[str], jobs: list[Job]) -> None:
    """Stores and indexes new jobs."""
    state.has_edits = True
    state.jobs.update(zip(names, jobs, strict=True))
    grouped = by_namespace(names, [job.payload for job in jobs])
    for namespace, payloads in grouped.items():
        state.jobs_by_namespace.add(namespace, len(payloads))
        state.usage.payloads.add(namespace, sum(map(len, payloads)))
    state.links.add_jobs(jobs, namespace if len(grouped) == 1 else None)
    state.due.add_all(jobs)
    for job in jobs:
        template = job.template
        if template.concurrency_key:
            index_key(state, job)
        if template.exclusions:
            use_calendars(state, template, +1)
        if has_links(template) or template.fan_out is not None:
            _index_after(state, None, job)
        elif template.start_deadline_ms is not None and not job.deleted:
            state.links.count_kinds(template, +1)
        if job.watch is not None:
            state.alerts.index(job)


def drop_job(state: State, name: str) -> None:
    """Removes a job that has no runs, with its ledger."""
    job = state.jobs.pop(name)
    state.alerts.clear(name)
    state.tombstones.pop(name, None)
    state.access.all_watchers.pop(name, None)
    _index_after(state, job, None)
    state.jobs_by_namespace.add(namespace_of(name), -1)
    state.links.count_queue(job.template.queue, namespace_of(name), -1)
    state.due.leave(job)
    unindex_key(state, job)
    state.usage.payloads.add(namespace_of(name), -len(job.payload))
    if (own := state.run_indexes.pop(name, None)) is not None:
        own.namespace.references -= 1
        for version in own.ledger.versions() if own.ledger else ():
            leave_version(state, job, version)
    use_calendars(state, job.template, -1)
    for table in JOB_TABLES:
        getattr(state, table.name).pop(name, None)
    state.retention.results.pop(name, None)
    state.failed.pop(name, None)
    state.changed_jobs[name], state.has_edits = None, True


def _index_after(state: State, before: Job | None, job: Job | None) -> None:
    if before is not None and not before.deleted:
        state.links.count_pairs(before, -1)
        state.links.count_kinds(before.template, -1)
    if before is not None:
        for after in before.template.after:
            _discard(state.dependants, after.job, before.name)
        for need in before.template.needs:
            _discard(state.needed_by, need.job, before.name)
        for calendar in before.template.exclusions:
            _discard(state.calendar_jobs, calendar, before.name)
        for watched in _watched_by(before):
            _discard(state.subscriptions, watched, before.name)
            state.successes.put_job(before.name, None)
    if job is not None and not job.deleted:
        state.links.count_pairs(job, +1)
        state.links.count_kinds(job.template, +1)
        for after in job.template.after:
            state.dependants.setdefault(after.job, {})[job.name] = None
        for need in job.template.needs:
            state.needed_by.setdefault(need.job, {})[job.name] = None
        for calendar in job.template.exclusions:
            state.calendar_jobs.setdefault(calendar, {})[job.name] = None
        for watched in _watched_by(job):
            state.subscriptions.setdefault(watched, {})[job.name] = None
            state.successes.put_job(job.name, job)
    if job is not None and job.template.notify is not None and job.template.notify.all_namespaces:
        state.access.all_watchers[job.name] = None
        state.access.close_admin_namespace(state.index)
    _forget_unwatched(state)


def put_copy(state: State, subscription: Job) -> None:
    """Stores a copy of one of the home shard's subscriptions to all namespaces."""
    state.relay.copies[subscription.name] = subscription
    state.successes.put_job(subscription.name, subscription)
    state.subscriptions.setdefault(ALL_WATCHERS, {})[subscription.name] = None


def drop_copy(state: State, name: str) -> None:
    if state.relay.copies.pop(name, None) is not None:
        state.relay.dropped.pop(name, None)
        state.successes.put_job(name, None)
        _discard(state.subscriptions, ALL_WATCHERS, name)
        _forget_unwatched(state)


def _forget_unwatched(state: State) -> None:
    if state.failing and not state.subscriptions:
        state.failing.clear()  # `failing` is kept up to date only while there are subscriptions.
        state.reported.clear()
    if state.witnesses and not state.subscriptions:
        state.witnesses.clear()
    if state.alarms and ALARM_WATCHERS not in state.subscriptions:
        state.alarms.clear()


def by_namespace(names: list[str], payloads: list[bytes]) -> dict[str, list[bytes]]:
    """Groups the payloads of one or more jobs by namespace."""
    if (namespace := namespace_of(min(names))) == namespace_of(max(names)):
        # All names sort between the lowest and the highest, so all are in that namespace.
        return {namespace: payloads}
    grouped = defaultdict(list)
    for name, payload in zip(names, payloads, strict=True):
        grouped[name.partition("/")[0]].append(payload)
    return grouped


def watched_by(name: str, notify: Notify) -> tuple[str, ...]:
    """Returns the keys under which `State.subscriptions` lists a subscription.

    They are the watched jobs' names, or else its namespace or `ALL_WATCHERS`. `ALARM_WATCHERS` is
    added if it subscribes to cluster alarms.
    """
    watched = notify.jobs or (ALL_WATCHERS if notify.all_namespaces else namespace_of(name),)
    return watched if ALARM_EVENTS.isdisjoint(notify.events) else (*watched, ALARM_WATCHERS)


def _watched_by(job: Job) -> tuple[str, ...]:
    """A job's keys in `State.subscriptions`; empty if the job is not a subscription."""
    notify = job.template.notify
    return () if notify is None else watched_by(job.name, notify)


def _discard(index: dict[_K, OrderedSet], key: _K, name: str) -> None:
    """Removes a name from an index of ordered sets, and the set if it becomes empty."""
    names = index.get(key)
    if names is not None:
        names.pop(name, None)
        if not names:
            del index[key]
