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

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import (
    Job,
    Misfire,
    Overlap,
    namespace_of,
)
from tocsin_node.core.model.periods import single, span
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import folding
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, Source, Undone

ENTRIES_MAX = 1_000  # of one job; older entries are folded, or else become one count
CANCELLED_MAX = 100  # further entries of one job, for triggered runs that a policy has cancelled


# -- reading


def record_of(state: State, job: str) -> Undone:
    return state.undone.get(job) or Undone(job, ())


def all_entries(state: State, job: str) -> tuple[Entry, ...]:
    record = state.undone.get(job)
    return () if record is None else record.entries


def entries(state: State, job: str) -> tuple[Entry, ...]:
    """A job's entries, without those of an earlier team, or of a policy that it still has."""
    stored = all_entries(state, job)
    if not stored:
        return ()
    if stored[0].policy is not None and job in state.jobs:
        spec = state.jobs[job].template
        stored = tuple(entry for entry in stored if not entry.is_hidden_by(spec))
    handover_ms = offboarding.handover_ms(state, namespace_of(job))
    if not handover_ms:
        return stored
    return tuple(entry for entry in stored if entry.time_ms > handover_ms)


def entry_of_run(state: State, job: str, run: str) -> Entry | None:
    for entry in folding.opened_for_run(entries(state, job), run):
        if entry.run == run:
            return entry
    return None


def entry_at(state: State, job: str, time_ms: int, upstream_job: str = "") -> Entry | None:
    """The entry that leaves a nominal time undone. An inherited time needs its `upstream_job`."""
    for entry in folding.opened(entries(state, job), single(time_ms)):
        if entry.has(time_ms) and is_of_series(entry, upstream_job):
            return entry
    return None


def source_of(state: State, job: str, entry: Entry) -> Source | None:
    """The schedule of an entry's times; None if the job still has it."""
    sources = {source.version: source for source in record_of(state, job).sources}
    return sources.get(entry.version)


def count(state: State, job: str) -> int:
    """How many entries, triggered runs and dropped runs of a job need attention."""
    stored = sum(entry.weight for entry in entries(state, job) if not entry.quiet)
    triggered = failed_runs.listed_count(state, job) + failed_runs.retried_count(state, job)
    return stored + triggered + failed_runs.dropped_count(state, job)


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
    stored = all_entries(state, job)
    if new.latest_only:
        rivals = (entry.place_ms for entry in stored if entry.latest_only)
        if max(rivals, default=0) > new.place_ms:
            return
        stored = tuple(entry for entry in stored if not entry.latest_only)
    put(state, job, [*stored, new])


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
    changed: list[Entry] = []
    for entry in folding.opened(all_entries(state, job), old.period):
        changed += new if entry == old else (entry,)
    put(state, job, changed)


def put_if_changed(state: State, job: str, new: list[Entry]) -> None:
    if tuple(new) != all_entries(state, job):
        put(state, job, new)


def put(state: State, job: str, unsorted: Iterable[Entry], *new_sources: Source) -> None:
    """Stores all of a job's entries, with the sources that they name."""
    by_policy: list[Entry] = []
    others: list[Entry] = []
    for entry in sorted(unsorted, key=lambda entry: entry.place_ms):
        (others if entry.policy is None else by_policy).append(entry)
    kept = (*_bounded_by_policy(by_policy), *_bounded(state, job, others))
    if not kept:
        state.undone.pop(job)
        return
    sources = _named(kept, (*record_of(state, job).sources, *new_sources))
    state.undone[job] = Undone(job, kept, _deleted_ms(state, job), tuple(sources))


def _named(kept: tuple[Entry, ...], sources: Iterable[Source]) -> Iterator[Source]:
    versions = {entry.version for entry in kept}
    return (source for source in sources if source.version in versions)


def _deleted_ms(state: State, job: str) -> int:
    owner = state.jobs.get(job)  # A new job is not stored yet.
    return owner.update_time_ms if owner is not None and owner.deleted else 0


def _bounded(state: State, job: str, kept: list[Entry]) -> list[Entry]:
    """Folds the entries beyond the bound. If that is not enough, the oldest become one count."""
    older = [kept.pop(0)] if kept and kept[0].is_count else []
    if state.schema >= schemas.FOLDS_ROWS:
        kept = folding.folded(kept, ENTRIES_MAX, state.access.offboarded_ms(namespace_of(job)))
    if len(kept) <= ENTRIES_MAX:
        return older + kept
    while len(kept) > ENTRIES_MAX:
        first_quiet = next((at for at, entry in enumerate(kept) if entry.quiet), 0)
        older.append(kept.pop(first_quiet))
    return [counted(older), *kept]


def _bounded_by_policy(kept: list[Entry]) -> list[Entry]:
    """Replaces the oldest entries beyond their own bound with one count for each policy."""
    counts = {entry.policy: entry for entry in kept if entry.is_count}
    runs = [entry for entry in kept if not entry.is_count]
    while len(runs) > CANCELLED_MAX:
        oldest = runs.pop(0)
        earlier = [counts.pop(oldest.policy)] if oldest.policy in counts else []
        total = counted([*earlier, oldest])
        counts[oldest.policy] = replace(total, reason=oldest.reason, policy=oldest.policy)
    return list(counts.values())[-CANCELLED_MAX:] + runs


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
