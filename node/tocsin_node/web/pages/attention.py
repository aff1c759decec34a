"""Arranges the overview's "Needs attention" list, so that each problem appears once.

A cause is listed with its consequences: a failure with the jobs that it blocks, and a queue without
a worker with all its waiting runs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from tocsin.v1 import job_pb2, overview_pb2
from tocsin_node.core.model import namespace_of
from tocsin_node.web.pages.cluster import QUEUE_STALLS

Stalled = job_pb2.ListStallsResponse.Group
Summary = overview_pb2.GetOverviewResponse

_CAUSED_BY_FAILURE = ("upstream_failed", "needs_unmet", "auto_paused", "key_held")
_JOBS_SHOWN = 5


@dataclass(frozen=True, slots=True)
class Attention:
    failures: list[tuple[Summary.FailureGroup, list[Stalled]]]  # each with what it blocks
    stalls: list[Stalled]
    alert_jobs: list[str]  # those that no other entry names
    has_alerts: bool
    late_jobs: list[Summary.LateJob]  # those that no other entry explains
    has_late_runs: bool


def arrange(
    summary: Summary, stalls: Sequence[Stalled], served: Collection[str], unserved: Collection[str]
) -> Attention:
    """Takes the queues that have a worker, and those that are listed for having none."""
    failures = [(group, list[Stalled]()) for group in summary.failures]
    blocked = {_job_of(run): own for group, own in failures for run in group.runs}
    others: list[Stalled] = []
    for group in _by_queue(stalls, served):
        is_consequence = group.stall.kind in _CAUSED_BY_FAILURE
        (blocked.get(group.stall.subject, others) if is_consequence else others).append(group)
    named = {*blocked, *(job for group in stalls for job in group.jobs)}
    alerts = [job for job in summary.alert_jobs if job not in named]
    examples = summary.late_jobs
    late = [
        job
        for job in examples
        if job.run.queue not in unserved and not any(_delays(group, job.run) for group in stalls)
    ]
    # The summary has only a few examples, so the counts decide whether there are others.
    explained = sum(group.stall.run_count for group in stalls if group.stall.kind != "needs_unmet")
    explained += sum(summary.queue_waiting.get(queue, 0) for queue in unserved)
    explained -= sum(summary.queue_deferred.get(queue, 0) for queue in unserved)
    in_examples = sum(job.run_count for job in examples)
    return Attention(
        failures,
        others,
        alerts,
        bool(alerts) or summary.alert_count > len(summary.alert_jobs),
        late,
        bool(late) or summary.late_count > max(explained, in_examples),
    )


@dataclass(frozen=True, slots=True)
class Unheard:
    unwatched: set[str]  # the jobs that are marked beside their failure
    others: list[Stalled]


def unheard(summary: Summary, groups: Sequence[Stalled], reported: Collection[str]) -> Unheard:
    """Leaves out what a listed failure, or a stall of a queue in `reported`, already shows."""
    failing = {_job_of(run) for group in summary.failures for run in group.runs}
    unwatched = {job for each in groups if each.stall.kind == "unwatched" for job in each.jobs}
    others = [
        group
        for group in groups
        if (group.stall.kind == "no_sender" and group.stall.subject not in reported)
        or (
            group.stall.kind in ("unwatched", "delivery_failing")
            and group.job_count > len(failing.intersection(group.jobs))
        )
    ]
    return Unheard(unwatched & failing, others)


def _by_queue(stalls: Iterable[Stalled], served: Collection[str]) -> list[Stalled]:
    """Joins the stalls of a queue that has no worker at all, which are reported by handler."""
    found: list[Stalled] = []
    first_of: dict[str, Stalled] = {}
    for group in stalls:
        stall = group.stall
        if stall.kind != "no_worker" or stall.subject in served:
            found.append(group)
        elif (first := first_of.get(stall.subject)) is None:
            found.append(first_of.setdefault(stall.subject, Stalled()))
            found[-1].CopyFrom(group)
        else:
            first.stall.message = f"no worker serves queue {stall.subject!r}"
            first.stall.run_count += stall.run_count
            if 0 < stall.since_time.seconds < first.stall.since_time.seconds:
                first.stall.since_time.CopyFrom(stall.since_time)
            jobs = [job for job in group.jobs if job not in first.jobs]
            first.job_count += group.job_count - (len(group.jobs) - len(jobs))
            first.jobs.extend(jobs[: _JOBS_SHOWN - len(first.jobs)])
    return found


def _delays(group: Stalled, run: overview_pb2.RunSummary) -> bool:
    stall = group.stall
    if stall.kind == "queue_paused":
        return stall.subject == run.queue
    if stall.kind == "namespace_paused":
        return stall.subject == namespace_of(run.name)
    if stall.kind in QUEUE_STALLS and stall.subject != run.queue:
        return False
    return stall.run_count > 0 and _job_of(run.name) in group.jobs


def _job_of(run: str) -> str:
    return run.rpartition("/")[0]
