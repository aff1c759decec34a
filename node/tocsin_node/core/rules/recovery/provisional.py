"""Keeps an outage out of the durations that begin while cluster time is unknown.

After a full restart without an agreed time, entries carry provisional time. It continues from the
last entry at the true rate, so it is behind by about the length of the outage, and durations pass
as usual. One entry then steps to the agreed time. Everything that counts from a provisional instant
moves by that step. Times that a user named, and waits from before the outage, stay.

The same holds while a jump of the wall clocks is unconfirmed, because the clocks may be right, as
after the pause of a virtual machine. Schedules continue then. If the clocks are corrected instead,
the step has almost no length.

Creation, start and end times also stay, because they identify run logs and order a run against
restores and offboardings.
"""

from typing import NamedTuple

from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import Cause, Origin, Run, RunProgress, RunState
from tocsin_node.core.rules.recovery import outages, restores
from tocsin_node.core.store.jobs import put_job
from tocsin_node.core.store.runs import put_quietly, put_rescheduled, put_run
from tocsin_node.core.store.state import State

# Unless it has a `provisional_due_ms`, the due time of such a run counts from its creation.
_DUE_FROM_CREATION = frozenset({Cause.TRIGGER, Cause.AFTER, Cause.EVENT})
_UNCONFIRMED = "unconfirmed"  # `TimeBase.source` after a jump of the wall clocks


class _TimeStep(NamedTuple):
    """The instants after `since_ms` and up to `until_ms` were behind by `length_ms`."""

    since_ms: int
    until_ms: int
    length_ms: int

    def covers(self, time_ms: int) -> bool:
        return self.since_ms < time_ms <= self.until_ms

    def moved(self, time_ms: int) -> int:
        return time_ms + self.length_ms if self.covers(time_ms) else time_ms


def begin(state: State) -> None:
    """Makes cluster time provisional, if the leader has no source for it or may have to step."""
    if state.base is None or state.schema < schemas.PROVISIONAL_TIME:
        return
    may_step = restores.is_time_unknown(state) or awaits_confirmation(state)
    if may_step and not state.is_time_provisional:
        state.base = replace(state.base, provisional_since_ms=state.time_ms)
        state.time_ms += 1  # No provisional instant may equal one from before the outage.
        restores.correct_time(state, state.time_ms)


def awaits_confirmation(state: State) -> bool:
    if state.base is None or state.schema < schemas.PROVISIONAL_IN_JUMPS:
        return False
    return state.base.source == _UNCONFIRMED


def due_ms(state: State, delay_ms: int) -> int:
    """The `Origin.provisional_due_ms` of a run that must wait this long from now."""
    return state.time_ms + delay_ms if state.is_time_provisional else 0


def covers(state: State, time_ms: int) -> bool:
    """Whether a past instant is provisional."""
    since_ms = state.base.provisional_since_ms if state.base else None
    return since_ms is not None and time_ms > since_ms


def end(state: State, agreed_ms: int) -> None:
    """Steps to the agreed time. The caller then replaces `state.base`."""
    since_ms = state.base.provisional_since_ms if state.base else None
    assert since_ms is not None, "cluster time is not provisional"
    step = _TimeStep(since_ms, state.time_ms, max(0, agreed_ms - state.time_ms))
    state.time_ms += step.length_ms
    state.beginnings = {}  # They hold the time before the step.
    restores.correct_time(state, state.time_ms)
    outages.record(state, [(step.until_ms, state.time_ms)])
    _move_durations(state, step)


def _move_durations(state: State, step: _TimeStep) -> None:
    """Leaves out sealed namespaces, because a move seals only while cluster time is known."""
    for run in list(state.runs.values()):
        if _may_move(run, step) and not state.moves.has_sealed(run.name):
            _move_run(state, run, step)
    _move_jobs(state, step)
    for scope, gate in list(state.gates.items()):
        if step.covers(gate.level_time_ms):
            state.spend(scope, replace(gate, level_time_ms=step.moved(gate.level_time_ms)))
    for fence in list(state.fences.values()):
        # A renewal does not record its time, so any live fence may have had one.
        if fence.end_time_ms > step.until_ms and not state.moves.has_sealed(fence.run):
            state.fences.put(replace(fence, end_time_ms=fence.end_time_ms + step.length_ms))
    for request_id, request in list(state.requests.items()):
        if step.covers(request.time_ms):
            state.requests[request_id] = replace(request, time_ms=step.moved(request.time_ms))


def _may_move(run: Run, step: _TimeStep) -> bool:
    """A cancelled timer moves too, because a manual retry waits for its due time."""
    return run.stage.end_time_ms is None or run.origin.provisional_due_ms > step.until_ms


def _move_run(state: State, run: Run, step: _TimeStep) -> None:
    origin = _moved_origin(run.origin, step)
    if run.stage.end_time_ms is not None:
        put_quietly(state, replace(run, origin=origin))
        return
    stage = _moved_stage(run, origin, step)
    if origin is run.origin and stage is run.stage:
        return
    put = put_rescheduled if stage.state is RunState.PENDING else put_run
    put(state, replace(run, origin=origin, stage=replace(stage, revision=state.index)))
    _move_deadline(state, run.name, origin.due_time_ms - run.due_time_ms)


def _moved_origin(origin: Origin, step: _TimeStep) -> Origin:
    if origin.provisional_due_ms > step.since_ms:
        moved_ms = max(origin.due_time_ms, origin.provisional_due_ms + step.length_ms)
        origin_after = replace(origin, due_time_ms=moved_ms, provisional_due_ms=0)
    elif step.covers(origin.create_time_ms) and origin.cause in _DUE_FROM_CREATION:
        origin_after = replace(origin, due_time_ms=origin.due_time_ms + step.length_ms)
    else:
        return origin
    if origin_after.is_deferred and not origin.is_deferred:
        return replace(origin_after, is_for_now=True)  # It must not become a timer.
    return origin_after


def _moved_stage(run: Run, origin: Origin, step: _TimeStep) -> RunProgress:
    stage = run.stage
    if (ready_ms := _moved_ready_ms(run, origin, step)) != stage.ready_time_ms:
        stage = replace(stage, ready_time_ms=ready_ms)
    if stage.lease and step.covers(stage.lease.grant_time_ms):
        stage = replace(stage, lease=replace(stage.lease, stepped_ms=step.length_ms))
    if stage.snoozes and step.covers(stage.snoozes.first_time_ms):
        first_ms = step.moved(stage.snoozes.first_time_ms)
        stage = replace(stage, snoozes=replace(stage.snoozes, first_time_ms=first_ms))
    if stage.releases and step.covers(stage.releases.first_ready_time_ms):
        first_ms = step.moved(stage.releases.first_ready_time_ms)
        stage = replace(stage, releases=replace(stage.releases, first_ready_time_ms=first_ms))
    return stage


def _moved_ready_ms(run: Run, origin: Origin, step: _TimeStep) -> int:
    """A run waits for its due time, or for a period since its last attempt or its creation."""
    ready_ms = run.stage.ready_time_ms
    if run.state is RunState.PENDING and ready_ms == run.due_time_ms and not origin.child:
        return origin.due_time_ms
    from_ms = run.attempts[-1].end_time_ms if run.attempts else run.create_time_ms
    return ready_ms + step.length_ms if step.covers(from_ms) else step.moved(ready_ms)


def _move_deadline(state: State, name: str, length_ms: int) -> None:
    if length_ms and (deadline := state.deadlines.get(name)) is not None:
        from_ms, until_ms = deadline.from_ms + length_ms, deadline.until_ms + length_ms
        state.put_deadline(replace(deadline, from_ms=from_ms, until_ms=until_ms))


def _move_jobs(state: State, step: _TimeStep) -> None:
    for chain in list(state.chains.values()):
        if step.covers(chain.end_time_ms):
            state.chains[chain.job] = replace(chain, end_time_ms=step.moved(chain.end_time_ms))
    for deadline in list(state.deadlines.values()):
        if deadline.skipped and step.covers(deadline.from_ms):
            _move_deadline(state, deadline.name, step.length_ms)
    for job in list(state.jobs.values()):
        if job.watch is None or job.deleted or state.moves.has_sealed(job.name):
            continue
        success_ms = job.watch.last_success_ms
        if success_ms is not None and step.covers(success_ms):
            watch = replace(job.watch, last_success_ms=step.moved(success_ms))
            put_job(state, replace(job, watch=watch))
