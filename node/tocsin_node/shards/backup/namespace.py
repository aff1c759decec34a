"""Reads one namespace from a backup of any cluster, as the client's types."""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from msgspec import structs

from tocsin import _convert
from tocsin._convert.params import CallPayload
from tocsin.calendar import Calendar
from tocsin.types import Job, Trigger
from tocsin.workers import shell_payload
from tocsin.workers.shell_payload import ShellPayload, ShellPayloadError
from tocsin_node.core import given
from tocsin_node.core.model import Cause, JobSpec, Origin, Overlap, Run, RunState, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.definitions import chains
from tocsin_node.core.rules.pauses import holds
from tocsin_node.core.rules.policies import order
from tocsin_node.core.sharding import HOME
from tocsin_node.core.store.lines import Place, place_of
from tocsin_node.core.store.state import State
from tocsin_node.recovery.backups import BackupError
from tocsin_node.service import _convert as messages
from tocsin_node.service import calendars
from tocsin_node.shards.backup import bundle
from tocsin_node.shards.backup.settle import settle
from tocsin_node.shards.backup.survey import BackupInventory, load_part

_EPOCH = datetime.fromtimestamp(0, UTC)


@dataclass(frozen=True)
class SavedJob:
    """A job in a backup.

    Attributes:
        timers: by name, its triggered runs that waited for a time, a wake or the end of a hold.
        other_runs: the names of its other unfinished runs.
        overrides: the timers' runs that have their own payload, each with its definition.
        held: the names of the runs that its pause held.
        foreign_count: the unfinished runs of an earlier team, which are otherwise left out.
        places: for a job with `overlap: in_order`, each timer's place among those of all jobs.
    """

    job: Job
    anchor_time: datetime
    timers: Mapping[str, Trigger]
    other_runs: Sequence[str]
    overrides: Mapping[str, tuple[Run, JobSpec]]
    held: Collection[str]
    foreign_count: int
    delay_start_time: datetime | None
    places: Mapping[str, Place]

    def timer_for(self, name: str, job: Job) -> Trigger:
        """A timer with the input that its trigger gave, and otherwise the payload of `job`."""
        if name not in self.overrides:
            return self.timers[name]
        (run, old), new = self.overrides[name], JobSpec(job.handler, job.payload)
        is_command = old.handler == new.handler == shell_payload.HANDLER
        if is_command and (env := _added_variables(old.payload, run.payload or b"")) is not None:
            return replace(self.timers[name], payload=None, env=env)
        # The new trigger fills its job's parameters itself.
        origin = given.without_params_from_arguments(run.origin)
        merged = given.merged(origin, structs.replace(old, params=()), new)
        current = _trigger(run.job, merged or origin, None)
        return replace(self.timers[name], payload=current.payload)


@dataclass(frozen=True)
class SavedNamespace:
    name: str
    cluster_id: str
    time: datetime
    jobs: Sequence[SavedJob]
    calendars: Mapping[str, Calendar]


def read(file: Path, namespace: str) -> SavedNamespace:
    """Verifies the backup, and returns its newest copy of a namespace. Raises `backups.ERRORS`."""
    if not file.is_file():
        raise BackupError(f"{file} is not a regular file")
    parts = bundle.parts(file)
    state = load_part(parts[0]) if len(parts) == 1 else None
    if state is None or state.sharding.is_sharded:
        del state  # Only one state is in memory at a time.
        state = _owner(file, BackupInventory.of(parts), namespace)
    saved = of_state(state, namespace, parts[0].store.cluster_id)
    if not saved.jobs:
        raise BackupError(
            f"{file} has no job in namespace {namespace}; check the name, or use a backup from "
            f"before {saved.time:%Y-%m-%dT%H:%M:%SZ}"
        )
    return saved


def _owner(file: Path, inventory: BackupInventory, namespace: str) -> State:
    settlement = inventory.settle()
    shard = placed.shard if (placed := settlement.directory.get(namespace)) else HOME
    if namespace in settlement.lost or shard not in inventory.parts:
        raise BackupError(f"{file} has no complete copy of namespace {namespace}")
    state = load_part(inventory.parts[shard].part)
    settle(state, settlement)  # A move may have left the copy staged.
    return state


def of_state(state: State, namespace: str, cluster_id: str) -> SavedNamespace:
    names = sorted(name for name in state.jobs if namespace_of(name) == namespace)
    jobs = [_job(state, name) for name in names if state.job(name)]
    used = {
        name: _convert.read(Calendar, calendars.definition(name, state.calendars[name].spec))
        for name in {name for each in jobs for name in each.job.exclusions}
    }
    return SavedNamespace(namespace, cluster_id, _instant(state.time_ms), jobs, used)


def _job(state: State, name: str) -> SavedJob:
    stored, following = state.jobs[name], chains.unstarted(state, name)
    timers, others, held, foreign_count = {}, [], set(), 0
    for each in sorted((*state.pending.get(name, ()), *state.active.get(name, ()))):
        if (run := state.runs[each]) is following:
            continue
        start_ms = _wake_ms(state, run) if run.is_snoozed else run.due_time_ms
        is_pending = run.state is RunState.PENDING or run.is_unassigned
        waits = run.cause is Cause.TRIGGER and (is_pending or run.is_snoozed)
        if holds.is_held(state, run):
            held.add(each)
        if state.access.enabled and offboarding.is_foreign(state, run):
            foreign_count += 1
        elif waits and (start_ms > state.time_ms or each in held) and not run.origin.is_superseded:
            origin = given.without_params_from_arguments(_with_required(run, stored.template))
            timers[each] = _trigger(name, origin, _instant(start_ms))
        else:
            others.append(each)
    job = _convert.from_job(messages.job(state, stored))
    runs = (run for run in map(state.runs.__getitem__, timers) if run.payload is not None)
    overrides = {run.name: (run, state.spec_of(run)) for run in runs}
    end_ms = state.chains[name].end_time_ms if name in state.chains else 0
    if following is not None:  # It may have been rescheduled.
        end_ms = following.due_time_ms - stored.template.fixed_delay_ms
    anchor, start = _instant(stored.anchor_time_ms), _instant(end_ms) if end_ms else None
    is_ordered = stored.template.overlap is Overlap.IN_ORDER
    places = {each: place_of(state.runs[each]) for each in timers} if is_ordered else {}
    return SavedJob(job, anchor, timers, others, overrides, held, foreign_count, start, places)


def _wake_ms(state: State, run: Run) -> int:
    """When a snoozed run comes back. That is no later than any timer that waits behind it."""
    for later in map(state.runs.__getitem__, order.behind(state, run)):
        if later.due_time_ms > state.time_ms or holds.is_held(state, later):
            return min(run.ready_time_ms, later.due_time_ms)
    return run.ready_time_ms


def _with_required(run: Run, spec: JobSpec) -> Origin:
    """A timer's origin, with its defaults for the parameters that have lost theirs since."""
    required = {each.name for each in spec.params if each.default is None}
    defaults = {each.name: each.default for each in run.template.params if each.default is not None}
    if not (kept := {name: defaults[name] for name in defaults if name in required}):
        return run.origin
    values = kept | json.loads(run.origin.params or b"{}")
    return structs.replace(run.origin, params=json.dumps(values).encode())


def _added_variables(base: bytes, payload: bytes) -> dict[str, str] | None:
    """The variables that a trigger added to a command; None if it changed anything else."""
    try:
        before, own = map(ShellPayload.from_json_bytes, (base, payload))
    except ShellPayloadError:
        return None
    added = {name: value for name, value in own.env.items() if before.env.get(name) != value}
    return added if replace(before, env={**before.env, **added}) == own else None


def _trigger(job: str, origin: Origin, at: datetime | None) -> Trigger:
    payload = None
    if origin.payload is not None:
        payload = CallPayload(origin.payload)
        payload.default_args = origin.default_args
    return Trigger(
        job,
        payload,
        params=json.loads(origin.params) if origin.params else None,
        at=at,
        key=origin.key or None,
        only=origin.only or None,
        priority=origin.priority,
        work_id=origin.work_id or None,
    )


def _instant(time_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=time_ms)
