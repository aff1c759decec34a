"""Finds a job's runs that gave up waiting for their needs, so that a repair upstream retries them.

Most have an entry on the list of undone work. Beyond the list's bound, the oldest entries become
one count. Their work is still owed, and a run that is still stored has all that its retry needs.
"""

from collections.abc import Iterator

from tocsin_node.core import endings
from tocsin_node.core.model import Period, Run
from tocsin_node.core.rules.pipelines import needs
from tocsin_node.core.rules.undone_work import undone, written_off
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, overlaps, unfolded
from tocsin_node.planning.undone import Row, is_another_teams


def given_up_rows(state: State, job: str) -> Iterator[Row | None]:
    """Yields the rows, and None where the caller can pause. The state may change meanwhile."""
    counted: list[Period] = []
    for entry in unfolded(undone.entries(state, job)):
        if entry.kind is Kind.OLDER and entry.period is not None:
            counted.append(entry.period)
        yield _of_entry(job, entry) if _has_given_up(state, entry) else None
    own = state.run_indexes.get(job)
    if not counted or own is None:
        return
    for name in sorted(own.runs):  # The name of a scheduled run sorts by its time.
        run = state.runs.get(name)
        yield _of_counted(run) if run and _is_counted(state, run, counted) else None


def _has_given_up(state: State, entry: Entry) -> bool:
    """Whether an entry's run has failed for its needs. An evicted run leaves only its reason."""
    if (run := state.runs.get(entry.run)) is not None:
        return bool(needs.unmet_cause(run))
    return entry.kind is Kind.FAILED and entry.reason.startswith(f"{endings.UNMET}: ")


def _is_counted(state: State, run: Run, counted: list[Period]) -> bool:
    """Whether a run has given up, and one of these counts has taken the place of its entry."""
    period = run.origin.period
    if period is None or not needs.unmet_cause(run):
        return False
    if undone.entry_of_run(state, run.job, run.name) is not None:
        return False
    if written_off.has_run(state, run) or is_another_teams(state, run):
        return False
    return any(overlaps(period, each) for each in counted)


def _of_entry(job: str, entry: Entry) -> Row:
    return Row(job, entry.kind, entry.time_ms, period=entry.period, run=entry.run, entry=entry)


def _of_counted(run: Run) -> Row:
    time_ms = run.end_time_ms or 0
    period = run.origin.period
    return Row(run.job, Kind.FAILED, time_ms, run.reason, period, run.name, is_unlisted=True)
