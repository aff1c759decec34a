"""Finds, builds and removes the entry of one run, for the rules in undone_runs.py."""

from msgspec.structs import replace

from tocsin_node.core import dates, schemas
from tocsin_node.core.model import Family, Period, Run, RunState, newest_snooze
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.policies import same_day
from tocsin_node.core.rules.undone_work import folding, same_work, undone
from tocsin_node.core.store import after_results, kept_days, places
from tocsin_node.core.store.entry_index import EntryIndex
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import TIMES_MAX, Entry, Kind, split_of, with_parts, without

REASON_CHARS_MAX = 300

_NO_PARTS = Family(0, b"")


def find(state: State, run: Run) -> Entry | None:
    """The entry that a run retries or repairs."""
    entry = undone.entry_of_run(state, run.job, run.name)
    period = run.origin.period
    if entry is not None or period is None:
        return entry
    return undone.entry_at(state, run.job, period.nominal_time_ms, after_results.upstream_job(run))


def build(state: State, run: Run, kind: Kind) -> Entry:
    """An entry with all that a repair needs to create a scheduled run again."""
    period = run.origin.period
    family = run.stage.family or _NO_PARTS
    entry = Entry(
        kind,
        period,
        state.time_ms,
        reason=reason_of(run)[:REASON_CHARS_MAX],
        run=run.name,
        uid=run.origin.key_uid or run.uid,
        cause=run.cause,
        hand_retry_count=run.hand_retry_count,
        upstream=run.upstream,
        upstream_end=run.origin.upstream_end,
        upstream_dates=dates.at(run.origin.upstream_dates, 0) if run.origin.period else (),
        key=run.origin.key,
        success_count=children.success_count(family),
        split=split_of(run.template),
        listed_by=family.listed_by,
        is_exact=period is None or period.count < TIMES_MAX,
        blamed=_blamed(state, run, family),
        work_id=run.origin.work_id,
    )
    if state.schema >= schemas.KEEPS_SNOOZE_TOKENS:
        entry = replace(entry, snooze_token=newest_snooze(run.origin, run.stage))
    entry = places.recorded(state, run, entry)
    entry = kept_days.recorded(state, run, entry)
    return with_parts(entry, children.unfinished_names(run), children.done_count(family))


def reason_of(run: Run) -> str:
    """Why a run has ended.

    It has no error message, which viewers may not see and retention must be able to erase.
    """
    family = run.stage.family
    if family is None or run.cancel_requested:
        return run.reason
    return family.problem or run.reason


def _blamed(state: State, run: Run, family: Family) -> str | None:
    """The part that `reason_of` is about. A cancellation's text is about none."""
    if run.cancel_requested and state.schema >= schemas.STORED_ENDINGS:
        return ""
    return family.blamed


def enter(state: State, run: Run, kind: Kind, reason: str = "") -> None:
    """Lists a run, in place of any entry for its work."""
    entry = build(state, run, kind)
    if reason:
        entry = replace(entry, reason=reason)
    if not run.origin.is_triggered:
        entry = replace(entry, latest_only=undone.makes_up_later(state, state.jobs[run.job]))
    settle(state, run)
    undone.add(state, run.job, entry)


def settle(state: State, run: Run) -> None:
    """Removes the work that a run has done, or that another record now has."""
    if run.job not in state.undone:
        return
    index, changes = state.undone.index(run.job), dict[int, list[Entry]]()
    for at in _may_settle(state, run, index):
        entry = index.entries[at]
        if (left := _left_by(state, run, entry)) != [entry]:
            changes[at] = left
    if changes:
        undone.put_changes(state, run.job, changes)


def _may_settle(state: State, run: Run, index: EntryIndex) -> list[int]:
    """The positions of all entries that `_left_by` could change."""
    found = {*index.of_run(run.name), *index.near(run.origin.period)}
    if run.state is RunState.SUCCEEDED:
        found.update(undone.latest_only_in(index), index.near(same_day.done_by(state, run)))
    return sorted(found)


def _left_by(state: State, run: Run, stored: Entry) -> list[Entry]:
    period = run.origin.period
    upstream_job = after_results.upstream_job(run)
    left: list[Entry | None] = []
    for entry in folding.opened([stored], period):
        if entry.run == run.name or (entry.latest_only and same_work.outdoes(state, run, entry)):
            continue
        if same_day.outdoes(state, run, entry):
            continue
        left.append(entry if period is None else _without(entry, period, upstream_job))
    return list(filter(None, left))


def _without(entry: Entry, period: Period, upstream_job: str) -> Entry | None:
    if entry.touches(period) and undone.is_of_series(entry, upstream_job):
        return without(entry, period)
    return entry
