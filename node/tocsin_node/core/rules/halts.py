"""Leaves the time in which a move halted a namespace out of its grace periods and deadlines."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from tocsin_node.core.model import Job, Run, namespace_of
from tocsin_node.core.store.state import State
from tocsin_node.core.store.transfers import Halt

HALTS_MAX = 16  # per namespace; older ones count as ordinary time again


def excuse(state: State, namespace: str, from_ms: int) -> None:
    """Records that a namespace was quiet or sealed from an instant until now."""
    halts = list(state.transfers.halts.get(namespace, ()))
    until_ms = state.time_ms
    while halts and halts[-1][1] >= from_ms:
        last = halts.pop()
        from_ms, until_ms = min(from_ms, last[0]), max(until_ms, last[1])
    if from_ms < until_ms:
        halts.append((from_ms, until_ms))
    if halts:
        state.transfers.halts[namespace] = tuple(halts[-HALTS_MAX:])


def _halts(state: State, name: str) -> tuple[Halt, ...]:
    halts = state.transfers.halts
    return halts.get(namespace_of(name), ()) if halts else ()


def after(state: State, name: str, from_ms: int, length_ms: int) -> int:
    """When a period ends that runs only while the namespace of a job or run is not halted."""
    end_ms = from_ms + length_ms
    for first_ms, last_ms in _halts(state, name):
        if first_ms <= end_ms and last_ms > from_ms:
            end_ms += last_ms - max(first_ms, from_ms)
    return end_ms


def with_grace(state: State, job: Job, now_ms: int) -> Job:
    """The job to plan with: its misfire grace is longer by the halts that fall into it."""
    start_ms = plain_ms = now_ms - job.template.misfire_grace_ms
    for first_ms, last_ms in reversed(_halts(state, job.name)):
        if last_ms >= start_ms and first_ms < now_ms:
            start_ms -= min(last_ms, now_ms) - first_ms
    if start_ms == plain_ms:
        return job
    return replace(job, template=replace(job.template, misfire_grace_ms=now_ms - start_ms))


def causes_overlap(state: State, job: str, due_ms: int, others: Iterable[Run]) -> bool:
    """Whether an occurrence may overlap a job's other runs only because a halt delayed them.

    A halt delays runs by at most its length, so this holds until that long after its end.

    Args:
        others: the job's runs that are leased or wait for a retry.
    """
    for first_ms, last_ms in _halts(state, job):
        if first_ms <= due_ms <= 2 * last_ms - first_ms:
            return all(_is_delayed(run, first_ms, due_ms) for run in others)
    return False


def _is_delayed(run: Run, halted_ms: int, due_ms: int) -> bool:
    if run.lease is not None:
        return run.lease.grant_time_ms >= halted_ms
    return run.ready_time_ms <= due_ms  # otherwise its backoff is the cause
