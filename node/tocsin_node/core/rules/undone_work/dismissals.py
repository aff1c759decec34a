"""Writes off undone work. A dismissal removes exactly the rows that it selects, and adds none.

A period selects the times in it. Without a start, it also selects the triggered runs that had ended
by its end. by_request/dismissing.py selects single runs and parts, and stops repairs.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from tocsin_node.core import endings, schemas
from tocsin_node.core.command import DismissFailures
from tocsin_node.core.model import Disposal, Job, Period, Range, changed, namespace_of
from tocsin_node.core.model.periods import includes, span
from tocsin_node.core.rules.events import failed_runs, outcomes
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.pipelines import unrepaired
from tocsin_node.core.rules.undone_work import folding, undone
from tocsin_node.core.store.ledger import HANDLED
from tocsin_node.core.store.runs import put_quietly
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Remainder, narrowed, outside, with_parts


def period_of(state: State, command: DismissFailures) -> Period:
    return span(command.from_ms or 0, state.time_ms if command.to_ms is None else command.to_ms, 1)


def dismiss(state: State, job: Job, command: DismissFailures) -> None:
    period = period_of(state, command)
    to_ms = period.to_ms
    # What entered the list up to this time stays, as the caller cannot see it.
    hidden_ms = state.access.offboarded_ms(namespace_of(job.name)) if command.keeps_earlier else -1
    if (command.from_ms, command.to_ms) == (None, None) or command.takes_dropped:
        _dismiss_dropped_runs(state, job.name, hidden_ms)
    unrepaired.mark(state, job.name, max(period.from_ms, hidden_ms + 1), to_ms, is_dismissed=True)
    if not (period.from_ms or command.keeps_earlier):
        _dismiss_triggered_runs(state, job.name, to_ms)
    outcomes.dismiss(state, job.name, period.from_ms, to_ms)
    if state.schema >= schemas.FINAL_DISMISSALS:
        _mark_runs(state, job.name, period, keeps_earlier=command.keeps_earlier)
    _remove(state, job.name, period, command.remainders, keeps_earlier=command.keeps_earlier)


def _mark_runs(state: State, job: str, period: Period, *, keeps_earlier: bool) -> None:
    """Marks the selected work that the period alone would not show to be dismissed."""
    for entry in undone.all_entries(state, job):
        if not (entry.run and selects_whole(period, entry)):
            continue
        if keeps_earlier and undone.precedes_offboarding(state, job, entry.run, entry.time_ms):
            continue
        if (own := entry.period) is None:
            run = state.runs.get(entry.run)
            if run is not None and checks.ended(run):
                put_quietly(state, changed(run, disposal=Disposal.DISMISS))
        elif not includes(period, own):  # Its run also covers other times.
            unrepaired.mark(state, job, own.from_ms, own.to_ms, is_dismissed=True)


def _dismiss_dropped_runs(state: State, job: str, hidden_ms: int) -> None:
    if job in state.dropped_runs and state.dropped_runs[job].time_ms > hidden_ms:
        del state.dropped_runs[job]


def _dismiss_triggered_runs(state: State, job: str, to_ms: int) -> None:
    if state.schema >= schemas.EXACT_DISMISSALS:  # Earlier, the dismissed periods decided this.
        until_ms = min(to_ms, state.time_ms) + 1
        state.runs_dismissed_until[job] = max(until_ms, state.runs_dismissed_until_ms(job))


def spare_later_runs(state: State, job: str) -> None:
    """Keeps a dismissal from covering a run that ends after it, but in the same millisecond."""
    if state.runs_dismissed_until_ms(job) <= state.time_ms:
        return
    for name in failed_runs.at_instant(state, job, state.time_ms):
        run = state.runs[name]
        disposal = Disposal.DISMISS if checks.ended(run) else Disposal.USUAL
        put_quietly(state, changed(run, disposal=disposal))
    state.runs_dismissed_until[job] = state.time_ms


def handled(state: State, job: str, ranges: Iterable[Range]) -> None:
    """Removes skipped times that turn out to have run before a restore."""
    for kept in ranges:
        if kept.reason == HANDLED:
            _remove(state, job, span(kept.from_ms, kept.to_ms, 1), (), keeps_earlier=False)


def withdraw_times(state: State, job: str, remainders: Iterable[Remainder]) -> None:
    """Removes times that only a bad definition had. Each remainder names one entry's period."""
    pieces = {each.period: each.pieces for each in remainders}
    first_ms = min(period.from_ms for period in pieces)
    last_ms = max(period.to_ms for period in pieces)
    left: list[Entry] = []
    for entry in folding.opened(undone.all_entries(state, job), span(first_ms, last_ms, 1)):
        period = entry.period
        if period is None or period not in pieces or not undone.is_of_series(entry, ""):
            left.append(entry)
        elif entry.lacks_run:
            left += (narrowed(entry, piece) for piece in pieces[period])
        else:
            unrepaired.mark(state, job, period.from_ms, period.to_ms, is_dismissed=True)
    undone.put(state, job, left)


def _remove(
    state: State, job: str, period: Period, remainders: Iterable[Remainder], *, keeps_earlier: bool
) -> None:
    counted: dict[Period | None, tuple[Period, ...]] = {
        each.period: each.pieces for each in remainders
    }
    left: list[Entry] = []
    for entry in undone.all_entries(state, job):
        if keeps_earlier and undone.precedes_offboarding(state, job, entry.run, entry.time_ms):
            left.append(entry)
        elif entry.period in counted and not entry.run:
            left += (narrowed(entry, piece) for piece in counted[entry.period])
        else:
            left += _left_by(entry, period)
    undone.put(state, job, left)


def _left_by(entry: Entry, period: Period) -> list[Entry]:
    """What is left of an entry once a period is dismissed."""
    if entry.repeats:
        return folding.outside(entry, period)
    if selects_whole(period, entry):
        return []
    if entry.lacks_run and entry.touches(period):
        return outside(entry, period.from_ms - 1, period.to_ms + 1)
    return [entry]


def selects_whole(period: Period, entry: Entry) -> bool:
    if entry.period is None:
        return not period.from_ms and entry.time_ms <= period.to_ms
    if entry.run:
        return period.from_ms <= entry.period.nominal_time_ms <= period.to_ms
    return includes(period, entry.period)


def dismiss_entry(state: State, job: str, entry: Entry) -> None:
    """Dismisses the entry of a run."""
    undone.change(state, job, entry)
    if entry.period is not None:
        unrepaired.mark(state, job, entry.period.from_ms, entry.period.to_ms, is_dismissed=True)


def dismiss_part(state: State, job: str, entry: Entry, part: str) -> None:
    """Dismisses one of an entry's parts. The entry leaves with its last part."""
    rest = [name for name in entry.part_names if name != part]
    if not rest:
        dismiss_entry(state, job, entry)
        return
    new = with_parts(entry, rest, entry.done_count + entry.part_count - len(rest))
    if endings.names_part(entry.reason, entry.blamed, part):
        new = replace(new, reason="")
    undone.change(state, job, entry, new)
