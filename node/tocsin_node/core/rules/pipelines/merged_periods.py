"""Keeps the other times of a merged run from being lost, where one run cannot do them all.

A job that is behind its schedule runs once for all the times that it has missed. That is right for
a backup or a newsletter. It loses work in two cases:

    the handler read its own time, but not its period     each other time is listed as undone
    a follower takes its day from the merged run          it gets a run for each day

The first is not run at once, because the handler may have read its time only to print it.

A period has only its ends and a count, and a replica cannot evaluate schedules. So the entry that
ends the merged run stores a `MergedPeriod`, and the leader then names its times with `SplitPeriod`.
"""

from msgspec.structs import replace

from tocsin_node.core import dates
from tocsin_node.core.command import SplitPeriod
from tocsin_node.core.model import (
    Cause,
    Job,
    MergedPeriod,
    Period,
    Run,
    RunState,
    changed,
    new_run,
    utc_name,
)
from tocsin_node.core.result import Applied, Result
from tocsin_node.core.rules.kernel import checks
from tocsin_node.core.rules.pipelines import dependants
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store import kept_days
from tocsin_node.core.store.runs import put_quietly
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, split_of

IGNORED = "it was merged into another run, whose handler read only that run's own time"


def note_ignored(state: State, name: str, token: int) -> None:
    """Precedes the success of an attempt that read its time alone. A child marks its parent."""
    run = state.runs.get(name)
    if run is None or not checks.has_token(run.lease, token):
        return
    child = run.origin.child
    whole = run if child is None else state.runs.get(child.parent)
    if whole is not None and not checks.ended(whole):
        put_quietly(state, changed(whole, ignores_period=True))


def run_ended(state: State, run: Run) -> None:
    """Follows the end of a run that `note_ignored` has marked. A failure lists its whole period."""
    period = run.origin.period
    if run.state is not RunState.SUCCEEDED or period is None or period.count <= 1:
        return
    uid = run.origin.key_uid or run.uid
    origin = replace(run.origin, handover=None)
    merged = MergedPeriod(run.name, uid, origin, dates.rule_of_run(run))
    state.merged_periods[run.job] = (*state.merged_periods.get(run.job, ()), merged)


def split_period(state: State, command: SplitPeriod) -> Result:
    """Gives some times of a job's oldest `MergedPeriod` their runs or rows."""
    job = state.jobs.get(command.name)
    if job is None:
        return checks.no_job(command.name)
    waiting = state.merged_periods.get(job.name, ())
    if not waiting or (waiting[0].run, waiting[0].after_ms) != (command.run, command.after_ms):
        return checks.stale(job)

    merged, rest = waiting[0], waiting[1:]
    if merged.has_run:
        undone.add_all(state, job.name, _entries(state, job, merged, command.pieces))
    elif not job.deleted:
        for piece in command.pieces:
            dependants.store(state, job, _follower(state, job, merged, piece))

    if command.pieces and not command.is_last:
        rest = (replace(merged, after_ms=command.pieces[-1].to_ms), *rest)
    if rest:
        state.merged_periods[job.name] = rest
    else:
        del state.merged_periods[job.name]
    state.changed_jobs[job.name] = job
    return Applied()


def _entries(
    state: State, job: Job, merged: MergedPeriod, pieces: tuple[Period, ...]
) -> list[Entry]:
    """An entry for each time but the run's own. A repair makes a run of each."""
    origin, entries = merged.origin, []
    for piece in pieces:
        name = _name(merged, piece)
        if name == merged.run:
            continue
        entry = Entry(
            Kind.SKIPPED,
            piece,
            state.time_ms,
            IGNORED,
            run=name,
            uid=merged.uid,
            cause=Cause.AFTER if origin.cause is Cause.AFTER else Cause.BACKFILL,
            upstream=origin.upstream,
            upstream_end=origin.upstream_end,
            upstream_dates=dates.at(_upstream_dates(state, merged, piece), 0),
            split=split_of(job.template),
        )
        entries.append(kept_days.of_entry(entry, merged.day_rule or dates.rule_of(job.template)))
    return entries


def _follower(state: State, job: Job, merged: MergedPeriod, piece: Period) -> Run:
    origin = replace(
        merged.origin,
        inherited=piece,
        upstream_dates=_upstream_dates(state, merged, piece),
        create_index=state.index,
    )
    return new_run(job, _name(merged, piece), origin)


def _upstream_dates(state: State, merged: MergedPeriod, piece: Period) -> dates.Dates:
    origin, time_ms = merged.origin, piece.nominal_time_ms
    if not origin.upstream or time_ms == _own_ms(merged):
        return origin.upstream_dates
    upstream_job = origin.upstream.rpartition("/")[0]
    by_definitions = dependants.dates_at(state, upstream_job, time_ms)
    return by_definitions or dates.at(origin.upstream_dates, time_ms)


def _name(merged: MergedPeriod, piece: Period) -> str:
    """The name that the run would have if it were for one piece of its period."""
    own, other = utc_name(_own_ms(merged)), utc_name(piece.nominal_time_ms)
    job, _, last = merged.run.rpartition("/")
    if own in last or own == other:
        return f"{job}/{last.replace(own, other)}"
    return f"{merged.run}.{other}"  # It has a hash in place of a long name.


def _own_ms(merged: MergedPeriod) -> int:
    period = merged.origin.period
    assert period is not None, f"{merged.run} has no scheduled time"
    return period.nominal_time_ms
