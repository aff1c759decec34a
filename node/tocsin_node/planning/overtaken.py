"""Tells whether a repair or retry would execute an `in_order` run after later runs of its key."""

from collections.abc import Generator, Iterable

from tocsin_node.core.model import Cause, Job, Origin, Overlap, Run, namespace_of, new_run
from tocsin_node.core.store.counters import key_of, key_scope
from tocsin_node.core.store.lines import Place, place_of
from tocsin_node.core.store.state import State

_INSTEAD = "if their order matters, do its work by hand and dismiss it instead"
_AFTERWARDS = "it now runs after them, so check the result if their order matters"


class Overtaken:
    """Reads one job's runs at most once. Its generators yield where the caller can pause."""

    def __init__(self, state: State, job: Job, advice: str = _INSTEAD) -> None:
        self._state, self._job, self._advice = state, job, advice
        self._last: dict[str, Place] | None = None  # by key, of the runs that have started

    def warnings(self, name: str) -> Generator[None, None, tuple[str, ...]]:
        """The warnings about the ended run with this name, which may be evicted."""
        run = self._state.runs.get(name)
        if (run or self._job).template.overlap is not Overlap.IN_ORDER:
            return ()
        if run is not None:
            if self._last is None:
                self._last = yield from self._last_started()
            own = place_of(run)
            _, _, last, _ = max(own, self._last.get(own[-1], own))
            if last != name:
                later = f"later runs of its concurrency key have already run, such as {last}"
                return (f"{name}: {later}; {self._advice}",)
            if run.stage.holds_key or self._knows_all_since(run):
                return ()
        return (f"{name}: later runs of its concurrency key may have already run; {self._advice}",)

    def of_backfill(self, first_ms: int) -> Generator[None, None, tuple[str, ...]]:
        """The warnings about scheduled times that have had no run, from `first_ms` on."""
        state, job = self._state, self._job
        if job.template.overlap is not Overlap.IN_ORDER or not job.template.schedules:
            return ()
        if self._last is None:
            self._last = yield from self._last_started()
        origin = Origin(Cause.BACKFILL, first_ms, first_ms, state.time_ms, state.index)
        key = key_of(new_run(job, f"{job.name}/next", origin))
        if key not in self._last:
            return ()
        due_ms, _, last, _ = self._last[key]
        if due_ms <= first_ms:
            return ()
        later = f"later runs of its concurrency key have already run, such as {last}"
        return (f"{job.name} backfills times, but {later}; {self._advice}",)

    def _last_started(self) -> Generator[None, None, dict[str, Place]]:
        last: dict[str, Place] = {}
        for name in list(self._state.run_indexes[self._job.name].runs):
            run = self._state.runs.get(name)
            if run is not None and run.last_token and run.template.concurrency_key:
                place = place_of(run)
                last[place[-1]] = max(place, last.get(place[-1], place))
            yield
        return last

    def _knows_all_since(self, run: Run) -> bool:
        """Whether no later run can have been evicted, or belong to another job."""
        state = self._state
        scope = key_scope(run.job, run.template)
        job_count = sum(state.key_limits[scope].values()) if scope in state.key_limits else 0
        is_own_key = job_count == 1 and scope == key_scope(run.job, self._job.template)
        return is_own_key and state.retention.evicted.get(namespace_of(run.job), 0) < run.end_index


def of_retry(
    state: State, names: Iterable[str], found: dict[str, str], *, dry_run: bool
) -> Generator[None]:
    """Adds to `found` the warning, if any, about each of these runs. Call it before the retry."""
    by_job: dict[str, Overtaken] = {}
    for name in names:
        run = state.runs.get(name)
        job = state.job(run.job) if run and run.end_index else None
        if job is None:
            continue
        if job.name not in by_job:
            by_job[job.name] = Overtaken(state, job, _INSTEAD if dry_run else _AFTERWARDS)
        for warning in (yield from by_job[job.name].warnings(name)):
            found[name] = warning
