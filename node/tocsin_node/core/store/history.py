"""Writes job ledgers and keeps past versions of jobs and calendars.

Versions are reference-counted. A job version lives while a run or a ledger refers to it, and a
calendar version while it is current or a job version refers to it.
"""

from collections import Counter
from collections.abc import Callable

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import Calendar, Job, JobSpec, Outcome, Range, Run, Span, namespace_of
from tocsin_node.core.store.ledger import SHARED, Ledger
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.state import State
from tocsin_node.core.store.versions import PastVersion

# The cache with which `record_run` gives one new `Ledger` object to all jobs whose ledgers were
# equal. The key is the job's version and its previous ledger, or its `anchor_time_ms` if it had no
# ledger. The value is the new ledger.
LedgerCache = dict[tuple[int, Ledger | int], Ledger]
_RUN = Outcome.RUN


def begin_ledger(state: State, name: str, floor_ms: int) -> None:
    """Creates a new job's ledger from `floor_ms` on, to record times before the job existed."""
    state.index_of(state.jobs[name]).ledger = Ledger(floor_ms, epoch=state.captures)


def record_range(
    state: State,
    job: Job,
    from_ms: int,
    to_ms: int,
    count: int,
    *,
    outcome: Outcome,
    run: str = "",
    reason: str = "",
) -> None:
    """Appends to a job's ledger, and drops the ranges that are too old or too many."""
    ledger = _own_ledger(state, job)
    # A time that is dropped after a restore may have run, unlike one that was dropped before it.
    apart = (
        state.restored is not None
        and bool(reason)
        and ledger.index < state.restored.index
        and state.schema >= schemas.SPLITS_AT_RESTORE
    )
    ledger.add(from_ms, to_ms, count, state.index, (outcome, run, reason, job.version), apart=apart)
    if not ledger.older:
        return  # the newest range is always kept
    oldest_ms = state.time_ms - state.limits.ledger_window_ms
    if ledger.older[0].to_ms < oldest_ms and _is_needed(state, job.name):
        oldest_ms = 0
    dropped = ledger.forget(oldest_ms, state.index)
    for gone in dropped:
        leave_version(state, job, gone.version)
    if dropped and ledger.spans:
        _forget_spans(state, job, ledger)


def _is_needed(state: State, name: str) -> bool:
    """Whether a job's ledger must keep its ranges whatever their age.

    A run can need times of any age, because its job may be yearly and a repair may run it again.
    An active backfill finds its remaining times in the ledger, and a repair finds there which
    times of its other jobs a run covers.
    """
    if state.schema < schemas.KEEPS_NEEDED_TIMES:
        return False
    if state.schema >= schemas.KEEPS_REPAIRED_TIMES:
        reruns = filter(None, map(state.reruns.get, state.wide_active))
        if any(each.of_job(name) for each in reruns):
            return True
    subjects = (each.subject for each in state.wide_active.values())
    return name in state.needed_by or any(each.startswith(f"{name} ") for each in subjects)


def is_covered(state: State, run: Run, time_ms: int) -> bool:
    """Whether one of a job's nominal times was merged into a run for another time.

    If the ledger has dropped the time, the run's period decides. Its handler is given that period,
    which has no gaps (rules/policies/covering.py).
    """
    ledger = state.ledger[run.job]
    if (kept := ledger.range_at(time_ms)) is not None:
        return kept.outcome is Outcome.COALESCED and kept.run == run.name
    if state.schema < schemas.COVERS_FORGOTTEN_TIMES or time_ms > ledger.floor_ms:
        return False
    is_in_period = (run.covers_from_ms or 0) <= time_ms <= (run.covers_to_ms or 0)
    return is_in_period and time_ms != run.nominal_time_ms


def record_run(state: State, job: Job, own: RunIndex, time_ms: int, cache: LedgerCache) -> None:
    """Records in a job's ledger that an occurrence ran.

    To save memory, jobs whose ledgers consist of the same single range share one `Ledger` object.

    Args:
        cache: the shared ledgers. Use it only for one nominal time within one log entry.
    """
    before = own.ledger
    key = job.version, before or job.anchor_time_ms
    after = cache.get(key)
    if after is None:
        what = _RUN, "", "", job.version
        if before is not None and not before.stays_one_range(what):
            record_range(state, job, time_ms, time_ms, 1, outcome=_RUN)
            return
        after = cache[key] = (
            before.copy(SHARED) if before else Ledger(job.anchor_time_ms, (), SHARED)
        )
        after.add(time_ms, time_ms, 1, state.index, what)
    own.ledger = after


def rewrite_ranges(
    state: State, job: str, run: str, from_ms: int, to_ms: int, *, change: Callable[[Range], Range]
) -> None:
    """Changes the ledger ranges that name a run, within an interval."""
    for gone in _own_ledger(state, state.jobs[job]).rewrite(run, from_ms, to_ms, change):
        leave_version(state, state.jobs[job], gone.version)


def divide_range(state: State, job: str, old: Range, parts: list[Range]) -> None:
    """Replaces a ledger range with parts that have the same version."""
    if (past := state.versions.get((job, old.version))) is not None:
        past.uses += len(parts)
    for gone in (old, *_own_ledger(state, state.jobs[job]).divide(old, parts)):
        leave_version(state, state.jobs[job], gone.version)


def _own_ledger(state: State, job: Job) -> Ledger:
    """A job's ledger, copied first if other jobs or a snapshot may share it."""
    own = state.index_of(job)
    if own.ledger is None:
        own.ledger = Ledger(job.anchor_time_ms, (), state.captures)
    elif own.ledger.epoch != state.captures:
        own.ledger = own.ledger.copy(state.captures)
    return own.ledger


def end_version(state: State, job: Job) -> None:
    """Records which nominal times a job's current version decided. Call it before an edit."""
    span = Span(job.version, job.version_mark_time_ms, job.mark_time_ms)
    ledger = _own_ledger(state, job)
    ledger.spans = (*ledger.spans, span)
    _forget_spans(state, job, ledger)
    if _is_needed(state, job.name):
        _drop_unused_payloads(state, job, ledger)


def _drop_unused_payloads(state: State, job: Job, ledger: Ledger) -> None:
    """Frees the payloads of versions that no run uses, so that a long ledger fills no quota."""
    for version, uses in Counter(ledger.versions()).items():
        past = state.versions.get((job.name, version))
        if past is not None and past.uses == uses and past.spec.payload:
            state.usage.payloads.add(namespace_of(job.name), -len(past.spec.payload))
            state.versions[job.name, version] = PastVersion(replace(past.spec, payload=b""), uses)


def _forget_spans(state: State, job: Job, ledger: Ledger) -> None:
    for gone in ledger.forget_spans():
        leave_version(state, job, gone.version)


def keep_version(state: State, job: Job) -> None:
    """Stores the definition that an edit replaces, if a run or the ledger still refers to it."""
    uses = 0
    if (own := state.run_indexes.get(job.name)) is not None:
        count = len(own.runs) + (len(own.children.runs) if own.children else 0)
        uses, own.outdated = count - own.outdated, count
        if own.ledger is not None:
            uses += own.ledger.versions().count(job.version)
    if uses:
        state.versions[job.name, job.version] = PastVersion(job.spec, uses)
        state.usage.payloads.add(namespace_of(job.name), len(job.payload))
    else:
        use_calendars(state, job.template, -1)


def leave_version(state: State, job: Job, version: int) -> None:
    """Removes one reference to a version. The current version is not reference-counted."""
    if version == job.version:
        return
    past = state.versions[job.name, version]
    past.uses -= 1
    if not past.uses:
        del state.versions[job.name, version]
        state.usage.payloads.add(namespace_of(job.name), -len(past.spec.payload))
        use_calendars(state, past.spec, -1)


def put_calendar(state: State, calendar: Calendar) -> None:
    before = state.calendars.get(calendar.name)
    state.calendars[calendar.name] = calendar
    state.calendar_versions[calendar.name, calendar.version] = calendar.spec
    use_calendar(state, (calendar.name, calendar.version), +1)
    if before is not None:
        use_calendar(state, (before.name, before.version), -1)
    else:
        state.usage.calendars.add(namespace_of(calendar.name), +1)
    state.changed_calendars[calendar.name] = None


def drop_calendar(state: State, name: str) -> None:
    calendar = state.calendars.pop(name)
    state.usage.calendars.add(namespace_of(name), -1)
    use_calendar(state, (name, calendar.version), -1)
    state.changed_calendars[name] = None


def use_calendars(state: State, spec: JobSpec, step: int) -> None:
    """Adds `step` (+1 or -1) to the reference count of each calendar version that `spec` uses."""
    for key in zip(spec.exclusions, spec.calendars, strict=True):
        use_calendar(state, key, step)


def use_calendar(state: State, key: tuple[str, int], step: int) -> None:
    state.calendar_uses[key] += step
    if not state.calendar_uses[key]:
        del state.calendar_uses[key]
        state.calendar_versions.pop(key, None)
