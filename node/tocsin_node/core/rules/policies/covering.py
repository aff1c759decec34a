"""Chooses the waiting run that covers a new occurrence.

Handlers read a run's times as one period, so that period must hold no time that the run does not
cover, apart from those that a calendar excludes.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice

from tocsin_node.core import schemas
from tocsin_node.core.command import Decision
from tocsin_node.core.job_traits import same_execution
from tocsin_node.core.model import Job, Outcome, Range, Run, utc_name
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.policies import backlog, same_day
from tocsin_node.core.rules.recovery import restores
from tocsin_node.core.store.ledger import EXCLUDED
from tocsin_node.core.store.run_index import RunIndex
from tocsin_node.core.store.runs import in_creation_order
from tocsin_node.core.store.state import State

_DROPPED = Outcome.MISSED, Outcome.SKIPPED


def find(state: State, job: Job, own: RunIndex, most: int | None = None) -> str | None:
    """Returns the name of the waiting run that can cover the job's next occurrence, or None.

    Args:
        most: before `UNBROKEN_PERIODS`, look only at this many of the newest runs.
    """
    return None if backlog.keeps_times(state, job) else _adjoining(state, job, own, most)


def of_same_day(state: State, job: Job, own: RunIndex, decision: Decision) -> str | None:
    """Like `find`, for a job that needs only each day; see same_day.py."""
    name = _adjoining(state, job, own) if same_day.applies(state, job) else None
    if name is None or not same_day.may_cover(job, state.runs[name], decision):
        return None
    return name


def _adjoining(state: State, job: Job, own: RunIndex, most: int | None = None) -> str | None:
    if state.schema < schemas.UNBROKEN_PERIODS:
        names = _waiting_newest_first(state, own, most)
    elif own.scheduled and (last := next(_ranges_newest_first(state, job.name), None)):
        name = last.run or f"{job.name}/{utc_name(last.to_ms)}"
        names = [name] if name in own.scheduled else []
    else:
        return None
    return next((name for name in names if _may_grow(state, job, state.runs[name])), None)


def has_gap(state: State, job: str, after_ms: int, before_ms: int) -> bool:
    """Whether a job missed or skipped a time between two others."""
    for kept in _ranges_newest_first(state, job):
        if kept.to_ms <= after_ms:
            break
        if kept.from_ms < before_ms and kept.outcome in _DROPPED:
            return True
    return False


def _may_grow(state: State, job: Job, run: Run) -> bool:
    if state.schema >= schemas.RERUNS_COVER_NOTHING and run.is_rerun:
        return False
    if 0 < (run.nominal_time_ms or 0) <= restores.time_ms(state) or offboarding.is_apart(
        state, run
    ):
        return False
    return run.version == job.version or same_execution(state.spec_of(run), job.spec)


def _ranges_newest_first(state: State, job: str) -> Iterator[Range]:
    ledger = state.ledger[job]
    ranges = chain([ledger.range_at(ledger.to_ms)], reversed(ledger.older))
    return (kept for kept in ranges if kept is not None and kept.reason != EXCLUDED)


def _waiting_newest_first(state: State, own: RunIndex, most: int | None) -> Iterable[str]:
    if own.shuffled and state.schema >= schemas.STORED_ORDER:
        return islice(reversed(in_creation_order(state, own.scheduled)), most)
    names = islice(reversed(own.scheduled), most)
    if not own.shuffled:
        return names
    return sorted(names, key=lambda name: (state.runs[name].nominal_time_ms or 0, name))[::-1]
