"""Reads and stores the entries of each job's undone work, and keeps them within their bounds.

An entry leaves when its work succeeds or a person dismisses it. The modules of this folder decide
what enters and leaves, and no others write `State.undone`:

    undone_runs.py    the end, cancellation or retry of a run
    undone_skips.py   times that get no run
    undone_jobs.py    the edit, deletion and return of a job; retention
    same_work.py      when one run makes up for another
    dismissals.py     what a person writes off

written_off.py tells afterwards which work is dismissed.

docs/internals/undone.md has the design.
"""

from collections.abc import Iterable
from itertools import chain, compress, islice
from operator import attrgetter, not_

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import (
    Job,
    Misfire,
    Overlap,
    Period,
    namespace_of,
)
from tocsin_node.core.model.periods import single, span
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import folding
from tocsin_node.core.store.entry_index import Changes, EntryIndex, rank
from tocsin_node.core.store.state import State
from tocsin_node.core.store.undone import time_of
from tocsin_node.core.undone import Entry, Kind, Source, Undone

ENTRIES_MAX = 1_000  # of one job; older entries are folded, or else become one count
CANCELLED_MAX = 100  # further entries of one job, for triggered runs that a policy has cancelled

_is_count = attrgetter("is_count")
_is_latest_only = attrgetter("latest_only")
_is_quiet = attrgetter("quiet")
_version = attrgetter("version")


# -- reading


def record_of(state: State, job: str) -> Undone:
    return state.undone.get(job) or Undone(job, ())


def all_entries(state: State, job: str) -> tuple[Entry, ...]:
    record = state.undone.get(job)
    return () if record is None else record.entries


def entries(state: State, job: str) -> tuple[Entry, ...]:
    """A job's entries, without those of an earlier team, or of a policy that it still has."""
    return _shown(state, job, all_entries(state, job))


def _shown(state: State, job: str, stored: tuple[Entry, ...]) -> tuple[Entry, ...]:
    if not stored:
        return ()
    if stored[0].policy is not None and job in state.jobs:
        spec = state.jobs[job].template
        stored = tuple(entry for entry in stored if not entry.is_hidden_by(spec))
    handover_ms = offboarding.handover_ms(state, namespace_of(job))
    if not handover_ms:
        return stored
    return tuple(entry for entry in stored if entry.time_ms > handover_ms)


def _opened(state: State, job: str, period: Period | None, run: str | None) -> Iterable[Entry]:
    """Those of `entries` that may have a time in a period or a run's name, each opened."""
    if job not in state.undone:
        return ()
    index = state.undone.index(job)
    found = index.near(period) if run is None else sorted({*index.near(period), *index.of_run(run)})
    return folding.opened(_shown(state, job, tuple(index.entries[at] for at in found)), period)


def entry_of_run(state: State, job: str, run: str) -> Entry | None:
    for entry in _opened(state, job, folding.time_in_name(run), run):
        if entry.run == run:
            return entry
    return None


def entry_at(state: State, job: str, time_ms: int, upstream_job: str = "") -> Entry | None:
    """The entry that leaves a nominal time undone. An inherited time needs its `upstream_job`."""
    for entry in _opened(state, job, single(time_ms), None):
        if entry.has(time_ms) and is_of_series(entry, upstream_job):
            return entry
    return None


def source_of(state: State, job: str, entry: Entry) -> Source | None:
    """The schedule of an entry's times; None if the job still has it."""
    sources = {source.version: source for source in record_of(state, job).sources}
    return sources.get(entry.version)


def count(state: State, job: str) -> int:
    """How many entries, triggered runs and dropped runs of a job need attention."""
    stored = _loud_count(state, job) if job in state.undone else 0
    triggered = failed_runs.listed_count(state, job) + failed_runs.retried_count(state, job)
    return stored + triggered + failed_runs.dropped_count(state, job)


def _loud_count(state: State, job: str) -> int:
    index = state.undone.index(job)
    start = index.policy_count
    by_policy = sum(map(_loud_weight, _shown(state, job, index.entries[:start])))
    weights: Iterable[int] = index.column(_loud_weight)[start:]
    if handover_ms := offboarding.handover_ms(state, namespace_of(job)):
        weights = compress(weights, map(handover_ms.__lt__, index.column(time_of)[start:]))
    return by_policy + sum(weights)


def _loud_weight(entry: Entry) -> int:
    return 0 if entry.quiet else entry.weight


def precedes_offboarding(state: State, job: str, run: str, time_ms: int) -> bool:
    """Whether only admins may see a row. Counts, lists, repairs and dismissals all ask this.

    Args:
        run: the row's run, if it has one. A row is hidden together with its stored run.
        time_ms: when the row entered the list.
    """
    if run in state.runs:
        return offboarding.is_earlier(state, state.runs[run])
    return state.access.is_earlier(job, time_ms)


def is_latest_only(state: State, job: Job) -> bool:
    """Whether a success makes up for the job's earlier times."""
    if job.template.latest_only is not None:
        return job.template.latest_only
    return not (_wants_each_time(job) or unrepaired.is_in_pipeline(state, job, own_namespace=True))


def makes_up_later(state: State, job: Job) -> bool:
    """Whether a later time can make up for a run of the job that is not done.

    A job without a schedule is latest-only by default, but its runs may be from when it had one.
    """
    spec = job.template
    has_later_times = spec.written_schedules or spec.after or spec.fixed_delay_ms
    if state.schema >= schemas.OWES_UNSCHEDULED_TIMES and not has_later_times:
        return bool(spec.latest_only)
    return is_latest_only(state, job)


def _wants_each_time(job: Job) -> bool:
    """Unlike `needs_every_time`, it counts any policy that runs all times."""
    spec = job.template
    runs_all = spec.misfire is Misfire.ALL or spec.overlap in (Overlap.QUEUE_ALL, Overlap.IN_ORDER)
    return runs_all or spec.is_listed or spec.needs_every_time


def is_skip_quiet(state: State, job: Job) -> bool:
    """A pipeline's default policies skip times routinely. That matters if a run needs them."""
    needs = (
        need
        for name in state.needed_by.get(job.name, ())
        for need in state.jobs[name].template.needs
        if need.job == job.name
    )
    is_needed = any(not (need.ignore_skipped or need.only_last) for need in needs)
    return not (_wants_each_time(job) or is_needed)


def is_of_series(entry: Entry, upstream_job: str) -> bool:
    """Whether an entry's times are the job's own, or those inherited from `upstream_job`."""
    if entry.period is None or entry.is_count:
        return False
    is_of_any = entry.kind is Kind.GAP and not entry.has_own_series
    return is_of_any or entry.upstream_job == upstream_job


# -- writing


def add(state: State, job: str, new: Entry) -> None:
    """Adds an entry. Of a latest-only job's times, only the newest stays."""
    index = state.undone.index(job)
    rivals = latest_only_in(index) if new.latest_only else []
    if not any(index.entries[at].place_ms > new.place_ms for at in rivals):
        put_changes(state, job, dict.fromkeys(rivals, ()), new)


def latest_only_in(index: EntryIndex) -> list[int]:
    return index.where(_is_latest_only, True)


def add_all(state: State, job: str, new: Iterable[Entry]) -> None:
    """Adds the entries whose runs are not listed yet. A count among them joins the job's count."""
    stored = all_entries(state, job)
    listed = {entry.run for entry in stored if entry.run}
    both = [*stored, *(entry for entry in new if entry.run not in listed)]
    counts = [entry for entry in both if entry.is_count and entry.policy is None]
    if len(counts) > 1:
        both = [counted(counts), *(entry for entry in both if entry not in counts)]
    put(state, job, both)


def change(state: State, job: str, old: Entry, *new: Entry) -> None:
    """Replaces an entry with others, or with none."""
    index = state.undone.index(job)
    changes: dict[int, list[Entry]] = {}
    for at in index.of_run(old.run) if old.period is None else index.near(old.period):
        changes[at] = []
        for entry in folding.opened([index.entries[at]], old.period):
            changes[at] += new if entry == old else (entry,)
    put_changes(state, job, changes)


def put_changes(state: State, job: str, changes: Changes, *added: Entry) -> None:
    """Replaces the entries at some positions of a job's index, and adds others.

    Whatever happens for each run must use this, because `put` passes through the whole list.
    """
    index = state.undone.index(job)
    index.change(changes, added)
    _store(state, job, index, ())


def put_if_changed(state: State, job: str, new: list[Entry]) -> None:
    if tuple(new) != all_entries(state, job):
        put(state, job, new)


def put(state: State, job: str, unsorted: Iterable[Entry], *new_sources: Source) -> None:
    """Stores all of a job's entries, with the sources that they name."""
    _store(state, job, EntryIndex(tuple(sorted(unsorted, key=rank))), new_sources)


def _store(state: State, job: str, index: EntryIndex, new_sources: tuple[Source, ...]) -> None:
    if index.policy_count > CANCELLED_MAX:
        _bound_by_policy(index)
    if _excess_count(index) and state.schema >= schemas.FOLDS_ROWS:
        since_ms = state.access.offboarded_ms(namespace_of(job))
        index.change(folding.folds(index, _excess_count(index), since_ms))
    if _excess_count(index):
        _count_oldest(index)
    if not index.entries:
        state.undone.pop(job)
        return
    sources = (*record_of(state, job).sources, *new_sources)
    named = tuple(source for source in sources if source.version in index.column(_version))
    state.undone[job] = Undone(job, index.entries, _deleted_ms(state, job), named)


def _deleted_ms(state: State, job: str) -> int:
    owner = state.jobs.get(job)  # A new job is not stored yet.
    return owner.update_time_ms if owner is not None and owner.deleted else 0


def _bounded_range(index: EntryIndex) -> range:
    """The positions to which `ENTRIES_MAX` applies. A count can precede them."""
    start, end = index.policy_count, len(index.entries)
    has_count = start < end and index.entries[start].is_count
    return range(start + has_count, end)


def _excess_count(index: EntryIndex) -> int:
    size = len(_bounded_range(index))
    return size - ENTRIES_MAX if size > ENTRIES_MAX else 0


def _count_oldest(index: EntryIndex) -> None:
    """Replaces the entries beyond the bound with one count. It takes the quiet ones first."""
    first, bounded = index.policy_count, _bounded_range(index)
    are_quiet = index.column(_is_quiet)[bounded.start :]
    oldest = chain(compress(bounded, are_quiet), compress(bounded, map(not_, are_quiet)))
    taken = [*range(first, bounded.start), *islice(oldest, _excess_count(index))]
    total = counted([index.entries[at] for at in taken])
    changes: dict[int, tuple[Entry, ...]] = dict.fromkeys(taken, ())
    changes[first] = (total,) if first in changes else (total, index.entries[first])
    index.change(changes)


def _bound_by_policy(index: EntryIndex) -> None:
    """Replaces the oldest entries beyond their own bound with one count for each policy."""
    first_run = sum(index.column(_is_count)[: index.policy_count])
    while index.policy_count - first_run > CANCELLED_MAX:
        oldest = index.entries[first_run]
        earlier = [at for at in range(first_run) if index.entries[at].policy == oldest.policy]
        total = counted([*(index.entries[at] for at in earlier), oldest])
        total = replace(total, reason=oldest.reason, policy=oldest.policy)
        index.change(dict.fromkeys([*earlier, first_run], ()), [total])
        first_run += 1 - len(earlier)
    if first_run > CANCELLED_MAX:
        index.change(dict.fromkeys(range(first_run - CANCELLED_MAX), ()))


def counted(older: list[Entry]) -> Entry:
    """One entry that only counts these. It is quiet if they all are."""
    first_ms, last_ms, total = older[0].bounds_ms[0], 0, 0
    for entry in older:
        from_ms, to_ms = entry.bounds_ms
        first_ms = min(first_ms, from_ms)
        last_ms = max(last_ms, to_ms)
        total += entry.weight
    # The newest entry that needs attention decides when the team is paged again.
    newest = max(older, key=lambda entry: (not entry.quiet, entry.time_ms))
    return Entry(Kind.OLDER, span(first_ms, last_ms, total), newest.time_ms, quiet=newest.quiet)
