"""Finds the rule for the day of a past time that gets a new run; see store/kept_days.py.

Each function returns None if the time has the rule of its job's current definition.
"""

from tocsin_node.core import schemas
from tocsin_node.core.model import DayRule
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store import kept_days
from tocsin_node.core.store.state import State


def of_decided_time(state: State, name: str, time_ms: int) -> DayRule | None:
    """For a time that one of the job's schedules has had."""
    job = state.job(name)
    if job is None or state.schema < schemas.KEEPS_DAYS:
        return None
    if (entry := undone.entry_at(state, name, time_ms)) is not None:
        return entry.day_rule
    of_run = kept_days.of_stored_run(state, name, time_ms)
    return of_run or kept_days.of_ledger(state, job, time_ms)


def of_new_time(state: State, name: str, time_ms: int) -> DayRule | None:
    """For `backfill --again`, which takes its times from the current schedule.

    Such a time can lie between those of an earlier schedule, so only a record of that very time
    counts, and no range around it.
    """
    if state.schema < schemas.KEEPS_DAYS:
        return None
    entry = undone.entry_at(state, name, time_ms)
    if entry is not None and time_ms in entry.bounds_ms:
        return entry.day_rule
    return kept_days.of_stored_run(state, name, time_ms)
