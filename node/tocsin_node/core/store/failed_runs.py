"""Indexes the triggered runs whose work is undone, and those that are being retried.

It is derived from the runs. A job can have very many, so they are counted without a scan.
"""

from typing import NamedTuple

from tocsin_node.core.model import Disposal, Extra, Run, RunState
from tocsin_node.core.store.by_namespace import ByNamespace
from tocsin_node.core.store.sorted_ints import NamedInts, SortedInts


class Group:
    """Some of a job's indexed runs, with their end times."""

    __slots__ = ("names", "times")

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.times = SortedInts()

    def add(self, name: str, end_ms: int) -> None:
        self.names.add(name)
        self.times.add(end_ms)

    def discard(self, name: str, end_ms: int) -> None:
        if name in self.names:
            self.names.remove(name)
            self.times.remove(end_ms)


class Ends(NamedTuple):
    """When the runs of one job ended. Each is either `listed` or `earlier`."""

    by_run: dict[str, int]
    in_order: NamedInts  # the same runs, by end time and then by name
    listed: Group
    earlier: Group  # those that failed before the list of undone work existed
    failed: Group  # those that a retry by filter repeats, so neither cancelled nor superseded
    superseded: dict[str, set[str]]  # by key


class Retries(NamedTuple):
    """When the retries of one job's runs began."""

    by_run: dict[str, int]
    times: SortedInts


class FailedRuns:
    __slots__ = ("_keys", "jobs", "retries")

    def __init__(self) -> None:
        self.jobs = ByNamespace[Ends]()
        self.retries = ByNamespace[Retries]()
        self._keys: dict[str, str] = {}  # by superseded run, because retention erases a run's own

    def put(self, run: Run) -> None:
        """Indexes a failed or cancelled run that is new or has changed."""
        self.remove(run)
        is_on_list, is_failed = _is_marked(run), _is_still_failed(run)
        if not (is_on_list or is_failed):
            return
        if run.job not in self.jobs:
            self.jobs[run.job] = Ends({}, NamedInts(), Group(), Group(), Group(), {})
        ends = self.jobs[run.job]
        end_ms = ends.by_run[run.name] = run.end_time_ms or 0
        ends.in_order.add(end_ms, run.name)
        (ends.listed if is_on_list else ends.earlier).add(run.name, end_ms)
        if is_failed:
            ends.failed.add(run.name, end_ms)
        if run.origin.is_superseded:
            ends.superseded.setdefault(run.origin.key, set()).add(run.name)
            self._keys[run.name] = run.origin.key

    def remove(self, run: Run) -> None:
        ends = self.jobs.get(run.job)
        if ends is None or run.name not in ends.by_run:
            return
        end_ms = ends.by_run.pop(run.name)
        ends.in_order.remove(end_ms, run.name)
        for group in ends.listed, ends.earlier, ends.failed:
            group.discard(run.name, end_ms)
        if (key := self._keys.pop(run.name, None)) is not None:
            ends.superseded[key].remove(run.name)
            if not ends.superseded[key]:
                del ends.superseded[key]
        if not ends.by_run:
            del self.jobs[run.job]

    def superseded(self, job: str, key: str) -> list[str]:
        """The sorted names of a key's listed runs, other than its newest run."""
        ends = self.jobs.get(job)
        return [] if ends is None else sorted(ends.superseded.get(key, ()))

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


def is_listed(run: Run, dismissed_until_ms: int) -> bool:
    """Whether a triggered run is on the list of undone work, as its own record."""
    return _is_marked(run) and (run.end_time_ms or 0) >= dismissed_until_ms


def _is_marked(run: Run) -> bool:
    stage = run.stage
    if stage.disposal is Disposal.KEEP:
        return stage.extra is not Extra.AGED_INPUT
    return stage.disposal is Disposal.LIST and _is_still_failed(run)  # as schema 12 marked it


def _is_still_failed(run: Run) -> bool:
    stage, origin = run.stage, run.origin
    if stage.state is not RunState.FAILED or not origin.is_triggered:
        return False
    if stage.disposal is Disposal.DISMISS or stage.extra is Extra.AGED_INPUT:
        return False
    return not origin.is_obsolete(False)


def first_period_end_ms(edges: tuple[int, ...]) -> int:
    """The end of a dismissed period that has no start; 0 if there is none."""
    end_ms = 0
    for start_ms, next_end_ms in zip(edges[::2], edges[1::2], strict=True):
        if start_ms <= end_ms + 1:  # A time that fails again leaves a gap of one millisecond.
            end_ms = next_end_ms
    return end_ms
