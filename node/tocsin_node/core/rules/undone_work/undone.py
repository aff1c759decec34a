"""Keeps the list of each job's undone work. No other module writes `State.undone`.

An entry leaves when its work succeeds or a person dismisses it. The exceptions are that a
"latest-only" job keeps only its newest time, and that a key settles its earlier triggered runs.

undone_runs.py and undone_skips.py decide what runs and skipped times add.
docs/internals/undone.md has the design.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from tocsin_node.core.command import DismissFailures
from tocsin_node.core.model import (
    DAY_MS,
    Job,
    Misfire,
    Overlap,
    namespace_of,
)
from tocsin_node.core.model.periods import single, span
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.events import failed_runs, outcomes
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import (
    Entry,
    Kind,
    Remainder,
    Undone,
    narrowed,
    outside,
    overlaps,
    with_parts,
)

ENTRIES_MAX = 1_000  # of one job; older entries become one count
CANCELLED_MAX = 100  # further entries of one job, for triggered runs that a policy has cancelled
DELETED_KEPT_MS = 30 * DAY_MS
DELETED_MAX = 100_000  # deleted jobs that keep their entries
EXPIRED_MAX = 20  # jobs whose names or entries one log entry erases


# -- reading


def entries(state: State, job: str) -> tuple[Entry, ...]:
    """A job's entries, without those of an earlier team, or of a policy that it still has."""
    stored = all_entries(state, job)
    if stored and stored[0].policy is not None and (owner := state.jobs.get(job)) is not None:
        spec = owner.template
        stored = tuple(
            each for each in stored if not (each.policy and each.policy.is_kept_by(spec))
        )
    if not stored or not (handover_ms := offboarding.handover_ms(state, namespace_of(job))):
        return stored
    return tuple(entry for entry in stored if entry.time_ms > handover_ms)


def entry_of_run(state: State, job: str, run: str) -> Entry | None:
    return next((entry for entry in entries(state, job) if entry.run == run), None)


def entry_at(state: State, job: str, time_ms: int, upstream_job: str = "") -> Entry | None:
    """The entry that leaves a nominal time undone. An inherited time needs its `upstream_job`."""
    own = (entry for entry in entries(state, job) if is_of_series(entry, upstream_job))
    return next((entry for entry in own if entry.has(time_ms)), None)


def count(state: State, job: str) -> int:
    """How many entries, failed triggered runs and dropped runs of a job need attention."""
    stored = sum(entry.weight for entry in entries(state, job) if not entry.quiet)
    triggered = failed_runs.listed_count(state, job) + failed_runs.retried_count(state, job)
    return stored + triggered + failed_runs.dropped_count(state, job)


def is_latest_only(state: State, job: Job) -> bool:
    """Whether a success makes up for the job's earlier times."""
    if job.template.latest_only is not None:
        return job.template.latest_only
    return not (_wants_each_time(job) or unrepaired.is_in_pipeline(state, job, own_namespace=True))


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
    if entry.period is None or entry.kind is Kind.OLDER:
        return False
    return entry.kind is Kind.GAP or entry.upstream_job == upstream_job


def all_entries(state: State, job: str) -> tuple[Entry, ...]:
    record = state.undone.get(job)
    return () if record is None else record.entries


# -- dismissals


def dismiss(state: State, command: DismissFailures) -> Result:
    if (known := checks.known_request(state, command.request, {}, command.name)) is not None:
        return known
    if (job := state.job(command.name)) is None:
        return checks.no_job(command.name)
    if command.from_ms is None and command.to_ms is None:
        state.dropped_runs.pop(job.name, None)
    from_ms = command.from_ms or 0
    to_ms = state.time_ms if command.to_ms is None else command.to_ms
    unrepaired.mark(state, job.name, from_ms, to_ms, is_dismissed=True)
    outcomes.dismiss(state, job.name, from_ms, to_ms)
    remove_period(state, job.name, from_ms, to_ms, command.remainders)
    checks.remember(state, command.request, job.name)
    return Applied()


def remove_period(
    state: State, job: str, from_ms: int, to_ms: int, remainders: Iterable[Remainder] = ()
) -> None:
    known = {each.period: each.pieces for each in remainders}
    left: list[Entry] = []
    for entry in all_entries(state, job):
        if entry.period is not None and entry.period in known and not entry.run:
            left += (narrowed(entry, piece) for piece in known[entry.period])
        else:
            left += _left_by(entry, from_ms, to_ms)
    put(state, job, left)


def _left_by(entry: Entry, from_ms: int, to_ms: int) -> list[Entry]:
    """What is left of an entry once a period is dismissed."""
    period = entry.period
    if period is None:  # As for a failed triggered run, only a period without a start covers it.
        return [] if not from_ms and entry.time_ms <= to_ms else [entry]
    if entry.run:
        return [] if from_ms <= period.nominal_time_ms <= to_ms else [entry]
    if from_ms <= period.from_ms and period.to_ms <= to_ms:
        return []
    if entry.kind is Kind.OLDER or not overlaps(period, span(from_ms, to_ms, 1)):
        return [entry]
    return outside(entry, from_ms - 1, to_ms + 1)


def remove(state: State, job: str, entry: Entry) -> None:
    """Dismisses one entry."""
    put(state, job, [each for each in all_entries(state, job) if each != entry])
    if entry.period is not None and entry.kind is not Kind.OLDER:
        unrepaired.mark(state, job, entry.period.from_ms, entry.period.to_ms, is_dismissed=True)


def set_parts(state: State, job: str, entry: Entry, names: Sequence[str]) -> None:
    """Dismisses all parts of an entry but `names`."""
    new = with_parts(entry, names, entry.done_count + entry.part_count - len(names))
    blamed = entry.reason.partition(": ")[0]
    if blamed in entry.part_names and blamed not in names:
        new = replace(new, reason="")
    change(state, job, entry, new)


def change(state: State, job: str, old: Entry, new: Entry) -> None:
    put(state, job, [new if each == old else each for each in all_entries(state, job)])


# -- jobs


def job_deleted(state: State, job: str) -> None:
    """Keeps a job's entries for its return. Its failed triggered runs go, and leave a count."""
    stored = list(all_entries(state, job))
    if lost_count := failed_runs.listed_count(state, job) + failed_runs.dropped_count(state, job):
        lost = Entry(Kind.OLDER, span(state.time_ms, state.time_ms, lost_count), state.time_ms)
        older = [each for each in stored if each.kind is Kind.OLDER and each.policy is None]
        stored = [each for each in stored if each not in older]
        stored.append(_counted([*older, lost]))
    if stored:
        put(state, job, stored)


def job_created(state: State, job: Job, gap: Sequence[Entry]) -> None:
    """Returns a deleted job's entries to the list, and adds the times that it has missed since."""
    if gap:
        new = [replace(entry, time_ms=state.time_ms, uid=job.uid) for entry in gap]
        put(state, job.name, [*all_entries(state, job.name), *new])
    elif job.name in state.undone:
        put(state, job.name, all_entries(state, job.name))


def erase(state: State, name: str) -> None:
    """Forgets the entries of a deleted job, or of every job in `namespace/`."""
    if name.endswith("/"):
        for job in list(state.undone.within(namespace_of(name))):
            del state.undone[job]
    elif state.job(name) is None:
        state.undone.pop(name)


# -- bounds


def expire(state: State, bytes_max: int) -> None:
    """Erases part names and keys that are too old or too large, and long deleted jobs' entries."""
    table = state.undone
    for _ in range(EXPIRED_MAX):
        deleted, named = table.deleted.oldest(), table.named.oldest()
        oldest_ms = state.time_ms - state.limits.run_retention_ms
        if deleted and (
            deleted[0] + DELETED_KEPT_MS < state.time_ms or len(table.deleted) > DELETED_MAX
        ):
            # A job that was created in a batch has returned without a call of `job_created`.
            job = deleted[1]
            put(state, job, all_entries(state, job) if state.job(job) else ())
        elif named and named[0] < oldest_ms:
            _erase_names(state, named[1], oldest_ms - 1)
        elif table.name_bytes.total > bytes_max:
            job = table.name_bytes.largest_job()
            times = (entry.time_ms for entry in all_entries(state, job) if entry.parts or entry.key)
            _erase_names(state, job, min(times))
        else:
            return


def _erase_names(state: State, job: str, until_ms: int) -> None:
    erased = (
        replace(entry, parts="", key="") if entry.time_ms <= until_ms else entry
        for entry in all_entries(state, job)
    )
    state.undone[job] = replace(state.undone[job], entries=tuple(erased))


def add(state: State, job: str, new: Entry) -> None:
    stored = all_entries(state, job)
    if new.latest_only:
        if any(each.latest_only and _order(each) > _order(new) for each in stored):
            return
        stored = tuple(each for each in stored if not each.latest_only)
    put(state, job, [*stored, new])


def put(state: State, job: str, unsorted: Iterable[Entry]) -> None:
    kept = sorted(unsorted, key=_order)
    if not kept:
        state.undone.pop(job)
        return
    owner = state.jobs.get(job)  # A new job is not stored yet.
    deleted_ms = owner.update_time_ms if owner is not None and owner.deleted else 0
    cancelled = _bounded_by_policy([entry for entry in kept if entry.policy is not None])
    others = _bounded([entry for entry in kept if entry.policy is None])
    state.undone[job] = Undone(job, (*cancelled, *others), deleted_ms)


def _order(entry: Entry) -> int:
    if entry.kind is Kind.OLDER:
        return 0
    return entry.time_ms if entry.period is None else entry.period.from_ms


def _bounded(kept: list[Entry]) -> tuple[Entry, ...]:
    """Replaces the oldest entries beyond the bound with one count. Quiet ones go first."""
    older = [kept.pop(0)] if kept and kept[0].kind is Kind.OLDER else []
    if len(kept) <= ENTRIES_MAX:
        return (*older, *kept)
    while len(kept) > ENTRIES_MAX:
        older.append(kept.pop(next((at for at, each in enumerate(kept) if each.quiet), 0)))
    return (_counted(older), *kept)


def _bounded_by_policy(kept: list[Entry]) -> tuple[Entry, ...]:
    """Replaces the oldest entries beyond their own bound with one count for each policy."""
    counts = {entry.policy: entry for entry in kept if entry.kind is Kind.OLDER}
    runs = [entry for entry in kept if entry.kind is not Kind.OLDER]
    while len(runs) > CANCELLED_MAX:
        oldest = runs.pop(0)
        earlier = [counts.pop(oldest.policy)] if oldest.policy in counts else []
        count = _counted([*earlier, oldest])
        counts[oldest.policy] = replace(count, reason=oldest.reason, policy=oldest.policy)
    return (*list(counts.values())[-CANCELLED_MAX:], *runs)


def _counted(older: list[Entry]) -> Entry:
    periods = [entry.period or single(entry.time_ms) for entry in older]
    period = span(
        min(each.from_ms for each in periods),
        max(each.to_ms for each in periods),
        sum(entry.weight for entry in older),
    )
    is_quiet = all(entry.quiet for entry in older)
    time_ms = max(entry.time_ms for entry in older if is_quiet or not entry.quiet)
    return Entry(Kind.OLDER, period, time_ms, quiet=is_quiet)
