"""Runs on their way to a worker: what is the same for many of them is said once.

Owns the form of a frame of assignments alone. Runs are alike by what is said of them, not by the
records that they come from: jobs that differ in their schedules have definitions of their own.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from tocsin.v1 import worker_pb2
from tocsin_node.core.model import JobSpec, Origin, RunProgress
from tocsin_node.leader.dispatch.sessions import Assigned
from tocsin_node.service import _convert


class _Group(NamedTuple):
    """Runs that are alike: what they have in common, and what each has for itself."""

    common: worker_pb2.Assignments.Item
    runs: list[str]
    job_uids: list[int]
    payloads: list[bytes]


def put_assignments(
    frame: worker_pb2.Assignments, seq: int, runs: Sequence[Assigned], *, in_groups: bool
) -> int:
    """Says which runs a worker is given, with the leases that they hold.

    Args:
        frame: what to fill, where it is sent from: messages are copied into each other.
        in_groups: the worker reads groups; else there is an item for each run.

    Returns:
        The payload bytes.
    """
    frame.seq = seq
    size_bytes = 0
    for group in _groups(runs):
        size_bytes += sum(map(len, group.payloads)) + len(group.common.checkpoint)
        if not in_groups:
            _put_items(frame, group)
            continue
        wire = frame.groups.add(common=group.common)
        wire.runs.extend(group.runs)
        wire.job_uids.extend(group.job_uids)
        if any(group.payloads):
            wire.payloads.extend(group.payloads)
    return size_bytes


def _put_items(frame: worker_pb2.Assignments, group: _Group) -> None:
    for run, job_uid, payload in zip(*group[1:], strict=True):
        item = frame.items.add()
        item.MergeFrom(group.common)
        item.lease.run = run
        item.payload = payload
        item.idempotency_key = f"{run}#{job_uid}"


def _groups(runs: Sequence[Assigned]) -> Iterable[_Group]:
    groups: dict[tuple[object, ...], _Group] = {}
    for run, spec, payload in runs:
        alike = (
            spec.handler,
            spec.queue,
            spec.content_type,
            spec.retry.max_attempts,
            spec.attempt_timeout_ms,
            _said_of(run.origin, run.stage),
        )
        group = groups.get(alike)
        if group is None:
            group = groups[alike] = _Group(_common(spec, run.origin, run.stage), [], [], [])
        group.runs.append(run.name)
        group.job_uids.append(run.uid)
        group.payloads.append(payload)
    return groups.values()


def _said_of(origin: Origin, stage: RunProgress) -> tuple[object, ...]:
    lease = stage.lease
    assert lease is not None, "what is assigned has a lease"
    return (
        lease.attempt,
        lease.token,
        lease.duration_ms,
        stage.checkpoint,
        origin.nominal_time_ms,
        origin.due_time_ms,
        origin.covers_from_ms,
        origin.covers_to_ms,
        origin.covers_count,
        origin.upstream,
        origin.event,
    )


def _common(spec: JobSpec, origin: Origin, stage: RunProgress) -> worker_pb2.Assignments.Item:
    lease = stage.lease
    assert lease is not None, "what is assigned has a lease"
    common = worker_pb2.Assignments.Item(
        handler=spec.handler,
        queue=spec.queue,
        content_type=spec.content_type,
        max_attempts=spec.retry.max_attempts,
        covers_count=origin.covers_count,
        checkpoint=stage.checkpoint,
        upstream_run=origin.upstream,
        lease=worker_pb2.Lease(attempt=lease.attempt, fencing_token=lease.token),
    )
    common.lease_duration.FromMilliseconds(lease.duration_ms)
    common.attempt_timeout.FromMilliseconds(spec.attempt_timeout_ms)
    _convert.put_time(common.nominal_time, origin.nominal_time_ms)
    _convert.put_time(common.due_time, origin.due_time_ms)
    _convert.put_time(common.covers_from_time, origin.covers_from_ms)
    _convert.put_time(common.covers_to_time, origin.covers_to_ms)
    if origin.event is not None:
        _convert.event(common.event, origin.event)
    return common
