"""Indexes the failed triggered runs that a retry would repeat. It is derived from the runs.

A job can have very many, so they are counted without a scan.
"""

from __future__ import annotations

from typing import NamedTuple

from tocsin_node.core.model import Cause, Extra, Run, RunState
from tocsin_node.core.store.sorted_ints import SortedInts


class Ends(NamedTuple):
    """When the runs of one job failed."""

    by_run: dict[str, int]
    times: SortedInts


class FailedRuns:
    __slots__ = ("jobs",)

    def __init__(self) -> None:
        self.jobs: dict[str, Ends] = {}

    def put(self, run: Run) -> None:
        """Indexes a failed run that is new or has changed."""
        self.remove(run)
        if _awaits_retry(run):
            ends = self.jobs.setdefault(run.job, Ends({}, SortedInts()))
            end_ms = ends.by_run[run.name] = run.end_time_ms or 0
            ends.times.add(end_ms)

    def remove(self, run: Run) -> None:
        ends = self.jobs.get(run.job)
        if ends is not None and run.name in ends.by_run:
            ends.times.remove(ends.by_run.pop(run.name))
            if not ends.by_run:
                del self.jobs[run.job]


def _awaits_retry(run: Run) -> bool:
    """A run that follows a triggered run through `after` has no scheduled time either."""
    origin = run.origin
    if origin.cause not in (Cause.TRIGGER, Cause.AFTER) or origin.period is not None:
        return False
    has_input = run.stage.extra is not Extra.AGED_INPUT
    return run.state is RunState.FAILED and has_input and not origin.is_obsolete(False)
