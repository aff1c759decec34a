"""Finds the runs that the end of a run has started through `after`.

A run names the jobs that its end has started, but not their runs, which can be evicted. It names
none if it ended before schema 14, nor a job that missed its end and gets a run from a repair. So a
follower that is not found proves nothing: its job must also be shown not to have followed that end.
The job's definition at that time shows it. If that is no longer stored, the follower is unknown.

Only jobs of the run's own namespace count, because a caller may not be allowed to see others.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from tocsin import _advice
from tocsin_node.core.model import Run, RunState, namespace_of, periods
from tocsin_node.core.rules.hooks import on_end
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.pipelines import dependants
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.state import State
from tocsin_node.planning import surplus
from tocsin_node.service.history.runs import ArchivedRuns

_NOT_YET = "its runs are being created"
_LISTED = "it has no run to wait for, and is listed as undone; see {command}"
_GONE = "its run is no longer kept, or never started"
_CHANGED = "the job has been changed or deleted since, and no run of it was found"


class Follower(NamedTuple):
    """A run that follows another, or else why a job that should have one lacks it."""

    job: str
    run: Run | None = None
    problem: str = ""
    is_coming: bool = False  # the leader has yet to create its runs


class _End(NamedTuple):
    """The end of a run that has started its followers."""

    run: Run
    state: RunState
    log_index: int  # like `time_ms`, only a lower bound if the run has ended again since
    time_ms: int


class Followers:
    """Create one for each request, after the read barrier."""

    def __init__(self, archive: ArchivedRuns, namespace: str) -> None:
        self._archive = archive
        self._namespace = namespace
        self._ever_followed: dict[str, set[str]] | None = None

    @property
    def _state(self) -> State:
        return self._archive.state

    async def of(self, run: Run) -> list[Follower]:
        """The followers of a run's latest end, by job. It has none while it is unfinished."""
        if run.end_time_ms is None or run.origin.child or not on_end.has_followers(run):
            return []
        end, found = _end_of(run, run.end_time_ms), []
        for job in await self._candidates(run):
            found += await self._of_job(job, end)
            await self._archive.pace.pause_if_expired()
        return found

    async def _candidates(self, run: Run) -> list[str]:
        """The jobs that follow a run's job, or that did so before an edit or their deletion."""
        if self._ever_followed is None:
            self._ever_followed = defaultdict(set)
            async for links in self._archive.pace.parts(_links(self._state, self._namespace)):
                for followed, job in links:
                    self._ever_followed[followed].add(job)
        current = self._state.dependants.get(run.job, ())
        jobs = self._ever_followed[run.job].union(current, run.stage.followed_by)
        return sorted(job for job in jobs if namespace_of(job) == self._namespace)

    async def _of_job(self, name: str, end: _End) -> list[Follower]:
        # Work moves from these two records to a run, so they are read before the runs are.
        if _is_coming(self._state, name, end):
            return [Follower(name, problem=_NOT_YET, is_coming=True)]
        is_listed = _is_listed(self._state, name, end)
        has_followed = _has_followed(self._state, name, end)
        if has_followed is False and not is_listed:
            return await self._repaired(name, end)

        runs = await self._runs(name, end)
        found = [Follower(name, run) for run in runs]
        if _cover(runs, end):
            return found
        if is_listed:
            problem = _LISTED.format(command=_advice.listing(name))
        else:
            problem = _GONE if runs or has_followed else _CHANGED
        if trouble := self._archive.reach.problem:
            problem += f" ({trouble})"
        return [*found, Follower(name, problem=problem)]

    async def _repaired(self, name: str, end: _End) -> list[Follower]:
        """The runs that a repair has made for a job that missed an end, and has changed since."""
        job = self._state.job(name)
        if job is None or job.version < end.log_index:
            return []
        return [Follower(name, run) for run in await self._runs(name, end)]

    async def _runs(self, job: str, end: _End) -> list[Run]:
        """A job's runs that follow an end. Nearly always, that is one run with the usual name."""
        usual = await self._archive.get_many([dependants.run_name(job, end.run)])
        runs = self._matching(list(usual.values()), end)
        if _cover(runs, end):
            return runs
        # Memory is read first, because a run can move from there to the archive at any pause.
        found: dict[str, Run] = {}
        names = list(self._state.runs_by_job.get(job, ()))
        async for part in self._archive.pace.parts(names):
            stored = list(filter(None, map(self._state.runs.get, part)))
            found |= {run.name: run for run in self._matching(stored, end)}
        if not _cover(list(found.values()), end):
            archived = self._matching(await self._archive.created_from(job, end.time_ms), end)
            found = {run.name: run for run in archived} | found
        return [found[name] for name in sorted(found)]

    def _matching(self, runs: list[Run], end: _End) -> list[Run]:
        return [
            run
            for run in runs
            if _is_follower(run, end) and not self._archive.is_earlier(run.job, run.create_time_ms)
        ]


def _end_of(run: Run, end_time_ms: int) -> _End:
    """A repair of tolerated parts ends a run again, but only its first success was followed."""
    if run.stage.family is not None and run.stage.family.had_succeeded:
        return _End(run, RunState.SUCCEEDED, run.create_index, run.create_time_ms)
    return _End(run, run.state, run.end_index, end_time_ms)


def _links(state: State, namespace: str) -> Iterator[tuple[str, str]]:
    """Yields each job that a job of the namespace is recorded to have followed, with that job."""
    for job in list(state.retention.results.within(namespace)):
        yield from ((each.upstream, job) for each in state.retention.of(job).after)
    for deletion in list(state.deleted_schedules.rows([namespace])):
        yield from ((upstream, deletion.name) for upstream in deletion.inputs)


def _has_followed(state: State, name: str, end: _End) -> bool | None:
    """Whether a job's definition at the time followed an end. None if that is unknown."""
    if name in end.run.stage.followed_by:
        return True
    if _was_deleted_since(state, name, end):
        return None
    job = state.job(name)
    if job is None or job.uid > end.run.end_index:
        return False
    if holds.is_retired(state, name) and state.pauses[name].retired_ms < end.time_ms:
        return False
    # Several versions count if an edit shares the end's log entry, or if the end is not exact.
    answers = set()
    for version in surplus.versions(state, job, state.time_ms):
        if version.start_index <= end.run.end_index:
            answers.add(end.state in dependants.followed_ends(version.spec, end.run.job))
        if version.start_index < end.log_index or version.start_index == job.uid:
            return answers.pop() if len(answers) == 1 else None
    return None


def _was_deleted_since(state: State, name: str, end: _End) -> bool:
    """Whether a job of this name was active when a run ended, and has been deleted since."""
    records = (*state.removed.of(name), *state.deleted_schedules.of(name))
    by_uid = {record.uid: record for record in records}  # The later table knows of a removal.
    return any(
        uid <= end.run.end_index and (record.removal_time_ms or record.time_ms) >= end.time_ms
        for uid, record in by_uid.items()
    )


def _is_coming(state: State, job: str, end: _End) -> bool:
    merged = state.merged_periods.get(job, ())
    return any(each.origin.upstream == end.run.name for each in merged)


def _is_listed(state: State, job: str, end: _End) -> bool:
    """Whether a job's list of undone work has the follower, as after a deploy that missed it."""
    period = end.run.origin.period
    if period is not None and undone.entry_at(state, job, period.nominal_time_ms, end.run.job):
        return True
    return any(entry.upstream == end.run.name for entry in undone.entries(state, job))


def _is_follower(run: Run, end: _End) -> bool:
    origin, upstream = run.origin, end.run
    # A run that a hold has merged names only the newest of its upstream runs.
    if origin.covers_count > 1 and origin.inherited and upstream.origin.period:
        has_time = periods.includes(origin.inherited, upstream.origin.period)
        was_waiting = run.end_time_ms is None or run.end_index > end.log_index
        if has_time and was_waiting and origin.upstream.startswith(f"{upstream.job}/"):
            return True
    if origin.upstream != upstream.name or origin.upstream_end not in (None, end.state):
        return False
    return (
        origin.create_index >= end.log_index
    )  # Otherwise it follows an earlier end, or a namesake.


def _cover(runs: list[Run], end: _End) -> bool:
    """Whether a job's runs are all that follow an end. A merged run can have one for each day."""
    period = dependants.done_period(end.run)
    count = sum(run.origin.inherited.count if run.origin.inherited else 1 for run in runs)
    return count >= (max(period.count, 1) if period else 1)
