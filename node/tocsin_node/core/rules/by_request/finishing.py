"""Finishes the runs on a job's list of undone work, for `job repair` without `--from`.

The leader's plan only names the runs. Each is checked again here, so work that has succeeded or was
dismissed since the plan is left alone. Times that never had a run go to pipelines/repairs.py.
"""

from collections.abc import Iterable, Iterator

from tocsin_node.core import schemas
from tocsin_node.core.command import RepairRuns
from tocsin_node.core.model import Job, Misfit, Period, Run, RunState, changed, utc_name
from tocsin_node.core.model.periods import includes, is_known, single
from tocsin_node.core.result import Applied, Reason, Result
from tocsin_node.core.rules.by_request import (
    cancel_retry,
    failed_parts,
    params,
    recreating,
    refused_input,
    relisting,
    requeueing,
    restarts,
)
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.pipelines import dependants, reruns
from tocsin_node.core.rules.undone_work import undone, undone_runs, undone_skips
from tocsin_node.core.store.after_results import upstream_job
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, split_of


class Busy:
    """The times of one job that have an unfinished run, or that a repair has yet to start."""

    def __init__(self, state: State, job: Job) -> None:
        self._queued = reruns.queued(state, job)
        self._runs: dict[tuple[str, int], Run] = {}
        self._covering: list[tuple[Period, Run]] = []
        for run in _unfinished(state, job.name):
            origin = run.origin
            if origin.only:
                continue
            # Each command of a repair passes the runs of the earlier ones, so this case is direct.
            if origin.nominal_time_ms and origin.covers_count == 1 and not origin.upstream:
                self._runs["", origin.nominal_time_ms] = run
            elif (period := origin.period) is not None:
                self._runs[upstream_job(run), period.nominal_time_ms] = run
                if period.count > 1 and is_known(period):
                    self._covering.append((period, run))

    def run_at(self, time_ms: int, upstream: str = "") -> Run | None:
        covering = (
            run
            for period, run in self._covering
            if includes(period, single(time_ms)) and upstream_job(run) == upstream
        )
        return self._runs.get((upstream, time_ms)) or next(covering, None)

    def has(self, time_ms: int, upstream: str = "") -> bool:
        if self.run_at(time_ms, upstream) is not None:
            return True
        return not upstream and any(part.queued(time_ms - 1, time_ms) for part in self._queued)

    def has_entry(self, entry: Entry) -> bool:
        period = entry.period
        return period is not None and self.has(period.nominal_time_ms, entry.upstream_job)


def _unfinished(state: State, job: str) -> Iterator[Run]:
    names = (*state.untriggered.get(job, ()), *state.active.get(job, ()))
    return map(state.runs.__getitem__, names)


def repair_runs(state: State, command: RepairRuns) -> Result:
    """Returns the names of the runs that it has changed or created."""
    if (known := checks.known_request(state, command.request, {}, command.name)) is not None:
        return known
    if (job := state.job(command.name)) is None:
        return checks.no_job(command.name)
    for times in command.counted:
        undone_skips.divide(state, job.name, times.times, times.before_ms, times.after_ms)
    busy = Busy(state, job)
    names = [name for name, count in command.stuck if _restart(state, job, name, count)]
    names += [name for name in command.runs if _retry(state, job, name, busy)]
    names += [name for name in command.relisted if _relist(state, job, name, busy)]
    for time_ms in command.after_times:
        names += _fill_gap(state, job, command.upstream, time_ms, busy)
    checks.remember(state, command.request, job.name)
    return Applied(tuple(names))


def _restart(state: State, job: Job, name: str, hand_retry_count: int) -> bool:
    run = state.runs.get(name)
    if run is None or run.job != job.name or run.is_parent:
        return False
    if run.stage.must_stop or run.hand_retry_count != hand_retry_count:
        return False  # Another request has dealt with it since the plan.
    if checks.ended(run):
        return failed_parts.retry(state, run)
    undone_runs.add_stuck(state, run)
    restarts.begin(state, state.runs[name])
    return True


def _retry(state: State, job: Job, name: str, busy: Busy) -> bool:
    run, entry = state.runs.get(name), undone.entry_of_run(state, job.name, name)
    if run is not None and run.job == job.name and can_release(state, run):
        refused_input.release(state, run)
        return True
    if entry is None and not (run and run.job == job.name and failed_runs.is_listed(state, run)):
        return False
    if (entry and busy.has_entry(entry)) or refusal(state, job, run, entry) is not None:
        return False
    if entry is not None and recreating.is_needed(run):
        recreating.start(state, job, entry)
    elif run is not None:
        is_current = not _stays_in_line(state, run)
        requeueing.requeue(state, changed(run, released_to_ms=0), current_definition=is_current)
    return True


def can_release(state: State, run: Run) -> bool:
    """Whether a run is held only because, under schema 13, some code refused its arguments."""
    if state.schema < schemas.REFUSED_ARGUMENTS_FAIL:
        return False
    return run.stage.misfit is Misfit.ARGUMENTS and not checks.ended(run)


def _stays_in_line(state: State, run: Run) -> bool:
    """Whether a run keeps its own definition, because runs wait for it under its earlier key."""
    return run.stage.holds_key and params.cannot_change_definition(state, run) is Reason.KEY_CHANGED


def _relist(state: State, job: Job, name: str, busy: Busy) -> bool:
    """Unlike `_retry`, this also takes a stored run that is not on the list."""
    run, entry = state.runs.get(name), undone.entry_of_run(state, job.name, name)
    if not name.startswith(f"{job.name}/") or (entry and busy.has_entry(entry)):
        return False
    if not (relisting.has_list(job, run, entry) and relisting.is_possible(run, entry)):
        return False
    entry = entry and relisting.without_parts(entry)
    if refusal(state, job, run, entry) is not None:
        return False
    if entry is not None and recreating.is_needed(run):
        recreating.start(state, job, entry)
    elif run is not None:
        again = changed(relisting.without_list(run), released_to_ms=0)
        requeueing.requeue(state, again, current_definition=True)
    return True


def refusal(state: State, job: Job, run: Run | None, entry: Entry | None) -> Reason | None:
    """Why the work of a listed run cannot be finished with its keys; None if it can."""
    if run is not None and not checks.ended(run):
        return Reason.RUN_NOT_ENDED
    if entry is not None and recreating.is_needed(run):
        if run is not None and run.state is RunState.SUCCEEDED and entry.kind is not Kind.TOLERATED:
            return Reason.RUN_SUCCEEDED
        no_room = None if recreating.has_room(state, entry) else Reason.QUOTA_EXCEEDED
        no_host = _missing_host(state, job, entry.part_names)
        return recreating.refusal(job, entry) or no_host or no_room
    if run is None:
        return Reason.RUN_NOT_FOUND
    if split_of(run.template) != split_of(job.template) and not run.is_unassigned:
        return Reason.PARTS_CHANGED  # The new parts could repeat what the old attempts have done.
    hosts = children.unfinished_names(run) if job.template.is_each_host else ()
    is_current = not _stays_in_line(state, run)
    no_retry = cancel_retry.cannot_retry(state, run.name, current_definition=is_current)
    return no_retry or _missing_host(state, job, hosts)


def _missing_host(state: State, job: Job, names: Iterable[str]) -> Reason | None:
    """A retry skips a host that has left the roster, so its work would leave the list undone."""
    spec, roster = job.template, state.roster.hosts
    if spec.is_each_host and any((spec.queue, name) not in roster for name in names):
        return Reason.HOST_NOT_FOUND
    return None


def _fill_gap(state: State, job: Job, upstream: str, time_ms: int, busy: Busy) -> list[str]:
    """Creates the run that the upstream job would have started, had this job existed then."""
    entry, source = undone.entry_at(state, job.name, time_ms, upstream), state.job(upstream)
    if entry is None or entry.kind is not Kind.GAP or source is None:
        return []
    stamp = utc_name(time_ms)
    name = f"{job.name}/after-{stamp}.{source.uid}"
    if busy.has(time_ms, upstream):
        return []
    if (old := state.runs.get(name)) is None:
        dependants.start_planned(state, name, f"{upstream}/{stamp}", single(time_ms))
    elif old.state is RunState.CANCELLED:  # It never started, or it would have its own entry.
        requeueing.requeue(state, old, current_definition=True)
    return [name]
