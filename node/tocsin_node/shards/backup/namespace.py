"""Reads one namespace from a backup of any cluster, as the client's types."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tocsin import _convert
from tocsin._convert.params import CallPayload
from tocsin.calendar import Calendar
from tocsin.types import Job, Trigger
from tocsin.workers import shell_payload
from tocsin.workers.shell_payload import ShellPayload, ShellPayloadError
from tocsin_node.core.model import Cause, JobSpec, Origin, Run, RunState, namespace_of
from tocsin_node.core.rules.by_request import params
from tocsin_node.core.sharding import HOME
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
        timers: the triggers of its runs for a later time, by the runs' names.
        other_runs: the names of its other unfinished runs.
        overrides: the timers' runs that have their own payload, each with its definition.
    """

    job: Job
    anchor_time: datetime
    timers: Mapping[str, Trigger]
    other_runs: Sequence[str]
    overrides: Mapping[str, tuple[Run, JobSpec]]

    def timer_for(self, name: str, job: Job) -> Trigger:
        """A timer with the input that its trigger gave, and otherwise the payload of `job`."""
        if name not in self.overrides:
            return self.timers[name]
        (run, old), new = self.overrides[name], JobSpec(job.handler, job.payload)
        is_command = old.handler == new.handler == shell_payload.HANDLER
        if is_command and (env := _added_variables(old.payload, run.payload or b"")) is not None:
            return replace(self.timers[name], payload=None, env=env)
        return _trigger(run.job, params.with_current_args(run, old, new))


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
    names = sorted((*state.pending.get(name, ()), *state.active.get(name, ())))
    timers = {
        run.name: _trigger(name, run.origin)
        for run in map(state.runs.__getitem__, names)
        if run.cause is Cause.TRIGGER and run.state is RunState.PENDING
        if run.due_time_ms > state.time_ms and not run.origin.is_superseded
    }
    stored, others = state.jobs[name], [each for each in names if each not in timers]
    job = _convert.from_job(messages.job(state, stored))
    runs = (run for run in map(state.runs.__getitem__, timers) if run.payload is not None)
    overrides = {run.name: (run, state.spec_of(run)) for run in runs}
    return SavedJob(job, _instant(stored.anchor_time_ms), timers, others, overrides)


def _added_variables(base: bytes, payload: bytes) -> dict[str, str] | None:
    """The variables that a trigger added to a command; None if it changed anything else."""
    try:
        before, own = map(ShellPayload.from_json_bytes, (base, payload))
    except ShellPayloadError:
        return None
    added = {name: value for name, value in own.env.items() if before.env.get(name) != value}
    return added if replace(before, env={**before.env, **added}) == own else None


def _trigger(job: str, origin: Origin) -> Trigger:
    payload = None
    if origin.payload is not None:
        payload = CallPayload(origin.payload)
        payload.default_args = origin.default_args
    return Trigger(
        job,
        payload,
        params=json.loads(origin.params) if origin.params else None,
        at=_instant(origin.due_time_ms),
        key=origin.key or None,
        only=origin.only or None,
    )


def _instant(time_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=time_ms)
