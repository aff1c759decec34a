"""Retires a job that a deploy has removed while it still owes work.

A retired job is paused, and neither its schedule nor `after` creates runs. It keeps its runs and
its undone work. leader/retirements.py deletes it once it owes nothing, and a resume brings it back.
"""

import hashlib

import msgspec
from msgspec.structs import replace

from tocsin_node.core.command import Decision, UpdateJob
from tocsin_node.core.model import Awaited, Cause, Job, JobSpec, Run, ScheduleKind
from tocsin_node.core.rules.definitions import chains
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.undone_work import undone, undone_jobs, undone_skips
from tocsin_node.core.store.baselines import is_shut
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry

DROPPED_MAX = 100  # a job with more waiting times than this keeps them, like any other work


def owed_count(state: State, job: Job, now_ms: int) -> int:
    """Counts the unfinished runs and the undone work that deleting a job would lose."""
    name = job.name
    run_count = len(state.pending.get(name, ())) + len(state.active.get(name, ()))
    run_count += len(state.merged_periods.get(name, ()))  # Each is about to become runs or rows.
    run_count -= chains.is_resting(state, name, now_ms)
    run_count -= sum(not run.awaits_delay(now_ms) for run in needless_runs(state, job))
    entries = (entry for entry in undone.entries(state, name) if not _is_needless(job, entry))
    # A quiet time needs no attention, but a quiet triggered run has input that would be lost.
    listed_count = sum(each.weight for each in entries if not each.quiet or each.period is None)
    triggered_count = (
        failed_runs.listed_count(state, name)
        + failed_runs.earlier_count(state, name)
        + failed_runs.dropped_count(state, name)
    )
    return run_count + listed_count + triggered_count


def _is_needless(job: Job, entry: Entry) -> bool:
    """A finished job would have no later run to make up for a time, so it keeps them all."""
    return entry.latest_only and not job.finished


def needless_runs(state: State, job: Job) -> list[Run]:
    """The waiting times of a latest-only job, which its removal drops."""
    waiting, active = state.untriggered.get(job.name, ()), state.active.get(job.name, ())
    if job.finished or not 0 < len(waiting) + len(active) <= DROPPED_MAX:
        return []
    # A retired job has dropped them. It may look latest-only now only because its followers went.
    if holds.is_retired(state, job.name) or not undone.makes_up_later(state, job):
        return []
    runs = (state.runs[name] for name in sorted({*waiting, *active}))
    return [run for run in runs if run.name in state.waiting and is_routine(run)]


def is_routine(run: Run) -> bool:
    """Whether a run is a time of its job that no person has asked for."""
    if run.hand_retry_count or run.origin.is_triggered:
        return False
    return run.cause in (Cause.SCHEDULE, Cause.FIXED_DELAY, Cause.AFTER)


def retire(state: State, job: Job, awaited: tuple[Awaited, ...]) -> None:
    """Marks the pause of a job that a deploy has just removed, and drops its latest-only rows.

    If its namespace is paused, as in a rollback, nothing of the job may run after that pause. The
    pause of its queue has the same effect, which old journals depend on.
    """
    pause = replace(state.pauses[job.name], retired_ms=state.time_ms, awaited=awaited)
    if is_shut(state, job.name, job.template.queue):
        pause = replace(pause, hold_index=state.index)
    state.put_pause(pause)
    kept = [entry for entry in undone.all_entries(state, job.name) if not _is_needless(job, entry)]
    undone.put_if_changed(state, job.name, kept)


def list_unfired(state: State, job: Job, decisions: tuple[Decision, ...]) -> None:
    """Precedes a retirement. Lists the times of a backlog or a pause, which get no runs now."""
    undone_skips.job_retired(state, job, decisions)


def leaves_gap(state: State, job: Job, spec: JobSpec) -> bool:
    """Whether a job is retired, and its return with `spec` lists the times since then as a gap.

    An edit must then not list them as skipped. A job with an `at` time has no gap. That time runs
    late, as when such a job is created.
    """
    if not holds.is_retired(state, job.name):
        return False
    schedules = (*job.template.schedules, *spec.schedules)
    return all(each.kind is not ScheduleKind.AT for each in schedules)


def list_gap(state: State, job: Job, gap: tuple[Entry, ...]) -> None:
    """Lists the times of a retirement that a resume has just ended."""
    if gap:
        undone_jobs.returned(state, job, gap)


def list_detached(state: State, job: Job, command: UpdateJob) -> None:
    """Lists the upstream runs that an edit keeps a job from following, as a removal would."""
    if command.reattached:
        dropped = set(command.reattached)
        kept = (entry for entry in undone.all_entries(state, job.name) if entry.run not in dropped)
        undone.put(state, job.name, kept)
    list_gap(state, job, command.gap)


def schedule_digest(spec: JobSpec) -> bytes:
    """Identifies what times a definition names, to recognize a removed job that returns."""
    written = msgspec.msgpack.encode((spec.written_schedules, spec.fixed_delay_ms))
    return hashlib.blake2b(written, digest_size=8).digest()
