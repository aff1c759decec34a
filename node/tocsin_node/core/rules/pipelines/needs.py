"""`needs`: unblocks or fails runs that wait for the runs of other jobs to succeed.

The leader works out whether a run's needs are met (planning/needs.py). Its command carries
`seen_index`, the log index of the state that the leader read. The command has no effect on a run if
anything that the leader's decision depends on has changed since that index.
"""

from collections.abc import Iterator
from itertools import chain, takewhile

from tocsin_node.core import endings
from tocsin_node.core.command import FailUnmet, NeededTimes, ReleaseRuns, SwitchTimeouts
from tocsin_node.core.model import DAY_MS, SCHEDULED_CAUSES, Ending, Need, Run, RunState, changed
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.recovery import outages, restores
from tocsin_node.core.rules.sharding import halts
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State

# The most that a time zone's clock change can lengthen a need's offset that is given in days.
_CLOCK_CHANGE_MS = 3 * 3_600_000


def timeout_ms(state: State, run: Run, input_due_ms: int = 0) -> int:
    """The time at which a run stops waiting for its needs, unless its timeout is stopped.

    The wait counts from the latest of the run's creation, its manual retry, the due time of the
    newest occurrence that it covers, and `input_due_ms`. Past stops and outages do not count.
    """
    origin = run.origin
    due_ms = origin.due_time_ms + (origin.covers_to_ms or 0) - (origin.nominal_time_ms or 0)
    spec = state.jobs[run.job].template
    wait_ms = spec.needs_timeout_ms or run.template.needs_timeout_ms
    from_ms = max(due_ms, origin.create_time_ms, run.ready_time_ms)
    if state.restored and not state.restored.backup_time_ms:
        from_ms = max(from_ms, state.restored.time_ms)  # The length of that outage is unknown.
    stopped_ms = run.stage.timeout_stopped_ms
    end_ms = outages.after(state, from_ms, stopped_ms + wait_ms)
    end_ms = max(end_ms, outages.after(state, input_due_ms, wait_ms))
    from_ms = max(from_ms + stopped_ms, input_due_ms)
    return halts.after(state, run.job, from_ms, end_ms - from_ms)


def is_suspended(state: State, run: Run) -> bool:
    """Whether the review after a restore, or an unknown cluster time, stops a run's timeout."""
    inputs = (state.job(need.job) for need in state.jobs[run.job].template.needs)
    queues = (each.template.queue for each in (run, *inputs) if each)
    return restores.is_time_unknown(state) or (
        state.restored is not None and any(restores.is_in_review(state, each) for each in queues)
    )


def switch_timeouts(state: State, command: SwitchTimeouts) -> Result:
    """Stops or continues timeouts. planning/waits.py decides when."""
    for name in command.runs:
        run = _as_seen(state, name, command.seen_index)
        if run is None or bool(since_ms := run.stage.timeout_stop_time_ms) == command.stop:
            continue
        if command.stop:
            run = changed(run, timeout_stop_time_ms=state.time_ms, revision=state.index)
        else:
            sum_ms = run.stage.timeout_stopped_ms + outages.uptime_ms(state, since_ms)
            run = changed(
                run, timeout_stop_time_ms=0, timeout_stopped_ms=sum_ms, revision=state.index
            )
        put_run(state, run)
    return Applied()


def unmet_cause(run: Run) -> str:
    """Which unmet need made a run fail; "" if it did not fail for that reason."""
    is_unmet = run.state is RunState.FAILED and run.awaits_needs and endings.of(run) is Ending.UNMET
    return run.reason.partition(": ")[2] if is_unmet else ""


def released(state: State, run: Run) -> Run:
    """Returns the run with its needs marked as met for all the times that it covers now."""
    return changed(
        run,
        released_to_ms=run.covers_to_ms,
        ready_time_ms=max(run.ready_time_ms, state.time_ms),
        timeout_stop_time_ms=0,
        timeout_stopped_ms=0,
        revision=state.index,
    )


def release_runs(state: State, command: ReleaseRuns) -> Result:
    """Marks the needs of the command's runs as met, and returns the names of the changed runs."""
    if any(_has_changed(state, times, command.seen_index) for times in command.times):
        return Rejected(Reason.STALE_PLAN, "an upstream job was changed concurrently")
    done = []
    for name in command.runs:
        if (run := _as_seen(state, name, command.seen_index)) is not None:
            put_run(state, released(state, run))
            done.append(name)
    return Applied(tuple(done))


def to_fail(state: State, command: FailUnmet) -> Run | None:
    return _as_seen(state, command.run, command.seen_index)


def _as_seen(state: State, name: str, seen_index: int) -> Run | None:
    run = state.runs.get(name)
    if run is None or run.state is not RunState.PENDING or not run.awaits_needs:
        return None
    return run if max(run.revision, state.jobs[run.job].version) <= seen_index else None


def _has_changed(state: State, times: NeededTimes, seen_index: int) -> bool:
    """Whether the needed job, or its runs for these times, changed after `seen_index`.

    Only unfinished and failed runs are checked. A recent change to such a run means that one of the
    times was run again after the leader saw it succeed.
    """
    job = state.job(times.job)
    if job is None or job.version > seen_index:
        return True
    if (own := state.run_indexes.get(job.name)) is None:
        return False

    def is_recent(run: Run) -> bool:
        return run.revision > seen_index

    failed = takewhile(lambda name: state.runs[name].end_index > seen_index, reversed(own.failed))
    runs = map(state.runs.__getitem__, chain(own.untriggered, own.active, failed))
    return any(
        run.cause in SCHEDULED_CAUSES
        and (run.covers_to_ms or 0) > times.after_ms
        and (run.covers_from_ms or 0) <= times.until_ms
        for run in filter(is_recent, runs)
    )


def waiting_runs(state: State, job: str) -> Iterator[Run]:
    """The runs of a job that wait for their needs."""
    runs = map(state.runs.__getitem__, state.untriggered.get(job, ()))
    return (run for run in runs if run.awaits_needs)


def slack_ms(need: Need) -> int:
    """Returns the margin of error for estimating the newest upstream time that a run needs.

    The estimate is the run's nominal time plus the need's offset. It can be wrong by a time zone's
    clock change, and with `same_day` by a further day.
    """
    if need.same_day:
        return DAY_MS + _CLOCK_CHANGE_MS
    return _CLOCK_CHANGE_MS if need.offset_ms else 0


def may_be_awaited(state: State, job: str, time_ms: int | None) -> bool:
    """Whether a waiting run of another job may need this nominal time of `job`.

    The answer is an estimate, because no schedule is evaluated. A retry or backfill of a needed
    time is exempt from the limits on pending runs. Otherwise the runs that wait for that time could
    fill those limits, block its retry, and so wait forever.
    """
    for name in state.needed_by.get(job, ()) if time_ms is not None else ():
        need = next(each for each in state.jobs[name].template.needs if each.job == job)
        offset_ms = need.offset_ms + slack_ms(need)
        for run in waiting_runs(state, name):
            if (time_ms or 0) <= (run.covers_to_ms or 0) + offset_ms:
                return True
    return False
