"""What the edit, deletion and return of a job do to its undone work, and what retention erases."""

from collections.abc import Sequence
from math import inf

from msgspec.structs import replace

from tocsin_node.core import dates, schemas
from tocsin_node.core.model import DAY_MS, Job, JobSpec, OnExcluded, namespace_of
from tocsin_node.core.model.periods import span
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store import kept_days
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, Source

DELETED_KEPT_MS = 30 * DAY_MS
DELETED_MAX = 100_000  # deleted jobs that keep their entries
EXPIRED_MAX = 20  # jobs whose names or entries one log entry erases


def edited(state: State, job: Job, new: JobSpec) -> None:
    """Precedes a new version of a job."""
    if _timing(job.template) != _timing(new):
        _keep_source(state, job)
    if dates.rule_of(job.template) != dates.rule_of(new):
        _keep_days(state, job)


def _timing(spec: JobSpec) -> object:
    return spec.schedules, spec.exclusions, spec.calendars, spec.on_excluded


def current_source(state: State, job: Job) -> Source:
    """What decides a job's times now."""
    spec = job.template
    calendars = state.calendars_of(spec) if spec.on_excluded is OnExcluded.SKIP else ()
    return Source(job.version, spec.schedules, job.anchor_time_ms, calendars)


def _keep_source(state: State, job: Job) -> None:
    """Stores the schedule that a job is losing, for its times without a run.

    Their entries have only a period and a count, and the ledger forgets its own record of them.
    """
    if state.schema < schemas.KEEPS_SCHEDULES_OF_ROWS or not job.template.schedules:
        return
    named = [
        replace(entry, version=job.version) if entry.lacks_run and not entry.version else entry
        for entry in undone.all_entries(state, job.name)
    ]
    undone.put(state, job.name, named, current_source(state, job))


def _keep_days(state: State, job: Job) -> None:
    """Stores with a job's times the rule for their days, which the job is losing."""
    if state.schema < schemas.KEEPS_DAYS:
        return
    rule = dates.rule_of(job.template)
    entries = [kept_days.of_entry(entry, rule) for entry in undone.all_entries(state, job.name)]
    undone.put_if_changed(state, job.name, entries)


def deleted(state: State, old: Job) -> None:
    """Keeps a job's entries for its return. Its listed triggered runs go, and leave a count."""
    _keep_source(state, old)
    _keep_days(state, old)
    job = old.name
    stored = list(undone.all_entries(state, job))
    lost_count = failed_runs.listed_count(state, job) + failed_runs.dropped_count(state, job)
    if lost_count:
        lost = Entry(Kind.OLDER, span(state.time_ms, state.time_ms, lost_count), state.time_ms)
        older = [entry for entry in stored if entry.is_count and entry.policy is None]
        stored = [entry for entry in stored if entry not in older]
        stored.append(undone.counted([*older, lost]))
    if stored:
        undone.put(state, job, stored)


def returned(state: State, job: Job, gap: Sequence[Entry]) -> None:
    """Returns a deleted job's entries to the list, and adds the times since it was removed."""
    if gap or job.name in state.undone:
        missed = [replace(entry, time_ms=state.time_ms, uid=job.uid) for entry in gap]
        undone.add_all(state, job.name, missed)


def erase(state: State, name: str) -> None:
    """Forgets the entries of a deleted job, or of every job in `namespace/`."""
    if name.endswith("/"):
        for job in list(state.undone.within(namespace_of(name))):
            del state.undone[job]
    elif state.job(name) is None:
        state.undone.pop(name)


def expire(state: State, bytes_max: int) -> None:
    """Erases part names and keys that are too large, and long deleted jobs' entries.

    Earlier schemas also erase them by age, which resources/erasure.py now does for unlisted work.
    """
    table = state.undone
    oldest_ms = state.time_ms - state.limits.run_retention_ms
    erases_by_age = state.schema < schemas.RETAINS_LISTED_WORK
    for _ in range(EXPIRED_MAX):
        if job := _long_deleted(state):
            _forget_deleted(state, job)
        elif erases_by_age and (job := table.named.before(oldest_ms)):
            _erase_names(state, job, oldest_ms - 1)
        elif table.name_bytes.total > bytes_max:
            job = table.name_bytes.largest_job()
            _erase_names(state, job, table.named.time_ms(job))
        else:
            return


def _long_deleted(state: State) -> str:
    """The job that was deleted first, if that was too long ago or too many followed; else ""."""
    ages = state.undone.deleted
    return ages.before(inf if len(ages) > DELETED_MAX else state.time_ms - DELETED_KEPT_MS)


def _forget_deleted(state: State, job: str) -> None:
    # A job that was created in a batch has returned without a call of `returned`.
    undone.put(state, job, undone.all_entries(state, job) if state.job(job) else ())


def _erase_names(state: State, job: str, until_ms: int) -> None:
    erased = (
        replace(entry, parts="", key="") if entry.time_ms <= until_ms else entry
        for entry in undone.all_entries(state, job)
    )
    state.undone[job] = replace(state.undone[job], entries=tuple(erased))
