"""Indexes the failed triggered runs that a retry would repeat, and those that are being retried.

It is derived from the runs. A job can have very many, so they are counted without a scan.
"""

from __future__ import annotations

from typing import NamedTuple

from tocsin_node.core.model import Cause, Disposal, Extra, Run, RunState
from tocsin_node.core.store.by_namespace import ByNamespace
from tocsin_node.core.store.sorted_ints import SortedInts


class Ends(NamedTuple):
    """When the runs of one job failed."""

    by_run: dict[str, int]
    times: SortedInts
    listed: SortedInts  # the times of those that failed since the list of undone work exists
    listed_runs: set[str]


class Retries(NamedTuple):
    """When the retries of one job's runs began."""

    by_run: dict[str, int]
    times: SortedInts


class FailedRuns:
    __slots__ = ("jobs", "retries")

    def __init__(self) -> None:
        self.jobs = ByNamespace[Ends]()
        self.retries = ByNamespace[Retries]()

    def put(self, run: Run) -> None:
        """Indexes a failed run that is new or has changed."""
        self.remove(run)
        if _awaits_retry(run):
            if run.job not in self.jobs:
                self.jobs[run.job] = Ends({}, SortedInts(), SortedInts(), set())
            ends = self.jobs[run.job]
            end_ms = ends.by_run[run.name] = run.end_time_ms or 0
            ends.times.add(end_ms)
            if run.stage.disposal is Disposal.LIST:
                ends.listed.add(end_ms)
                ends.listed_runs.add(run.name)

    def remove(self, run: Run) -> None:
        ends = self.jobs.get(run.job)
        if ends is not None and run.name in ends.by_run:
            end_ms = ends.by_run.pop(run.name)
            ends.times.remove(end_ms)
            if run.name in ends.listed_runs:
                ends.listed_runs.remove(run.name)
                ends.listed.remove(end_ms)
            if not ends.by_run:
                del self.jobs[run.job]

    def put_retried(self, run: Run) -> None:
        """Indexes a run in any state that has ever been retried by hand."""
        self.remove_retried(run)
        if run.stage.disposal is Disposal.RETRY and not run.stage.end_index:
            if run.job not in self.retries:
                self.retries[run.job] = Retries({}, SortedInts())
            retries = self.retries[run.job]
            retries.by_run[run.name] = retried_ms(run)
            retries.times.add(retried_ms(run))

    def remove_retried(self, run: Run) -> None:
        retries = self.retries.get(run.job)
        if retries is not None and run.name in retries.by_run:
            retries.times.remove(retries.by_run.pop(run.name))
            if not retries.by_run:
                del self.retries[run.job]


def retried_ms(run: Run) -> int:
    return run.stage.due_since_ms or run.due_time_ms


def is_listed(run: Run, dismissed: tuple[int, ...]) -> bool:
    """Whether a run is a failed triggered run on the list of undone work."""
    if run.stage.disposal is not Disposal.LIST or not _awaits_retry(run):
        return False
    return (run.end_time_ms or 0) >= dismissed_until_ms(dismissed)


def dismissed_until_ms(edges: tuple[int, ...]) -> int:
    """The end of a job's dismissal that had no start. It covers the runs that failed earlier."""
    end_ms = 0
    for start_ms, next_end_ms in zip(edges[::2], edges[1::2], strict=True):
        if start_ms <= end_ms + 1:  # A time that fails again leaves a gap of one millisecond.
            end_ms = next_end_ms
    return end_ms


def _awaits_retry(run: Run) -> bool:
    """A run that follows a triggered run through `after` has no scheduled time either."""
    origin = run.origin
    if origin.cause not in (Cause.TRIGGER, Cause.AFTER) or origin.period is not None:
        return False
    if run.stage.disposal is Disposal.DISMISS:
        return False
    has_input = run.stage.extra is not Extra.AGED_INPUT
    return run.state is RunState.FAILED and has_input and not origin.is_obsolete(False)
