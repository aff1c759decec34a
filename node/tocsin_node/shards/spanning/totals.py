"""Adds up what several shards report about the same thing. Each list is in shard order."""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import chain, islice
from operator import add
from typing import Any, TypeVar

from google.protobuf.message import Message

from tocsin.v1 import job_pb2, overview_pb2, queue_pb2, run_pb2, usage_pb2, worker_pb2
from tocsin_node.leader.blocked import kinds
from tocsin_node.planning.forecast import MINUTE_MS
from tocsin_node.service._convert import advice_proto, put_time
from tocsin_node.service.overview import _forecast, _summary
from tocsin_node.service.problems import groups as problem_groups
from tocsin_node.service.runs.changes import JOBS_LISTED_MAX
from tocsin_node.service.warnings import service as warning_service

_M = TypeVar("_M", bound=Message)
_Overview = overview_pb2.GetOverviewResponse
_Forecast = overview_pb2.GetForecastResponse
_KINDS = {each.name: each for each in vars(kinds).values() if isinstance(each, kinds.Kind)}


def queue(rows: list[queue_pb2.Queue]) -> queue_pb2.Queue:
    """Merges a queue's rows. Home has the settings, and a worker on several shards counts once."""
    merged = _summed(rows, "held_run_count", "waiting_run_count", "deferred_run_count")
    merged.worker_count = max(row.worker_count for row in rows)
    return merged


def one_queue(responses: list[queue_pb2.GetQueueResponse]) -> Message:
    return queue_pb2.GetQueueResponse(queue=queue([each.queue for each in responses]))


def demand(rows: list[usage_pb2.QueueDemand]) -> usage_pb2.QueueDemand:
    """Sums demand. The peak is an upper bound, since the shards' busiest minutes may differ."""
    return _summed(rows, "ready_count", "running_count", "upcoming_count", "upcoming_peak_count")


def worker(rows: list[worker_pb2.Worker]) -> worker_pb2.Worker:
    """Merges a worker's rows. It is lost only if no shard is connected to it."""
    merged = _summed(
        sorted(rows, key=lambda row: (row.lost, -_ms(row.last_heartbeat_time))), "busy"
    )
    merged.busy = min(merged.busy, merged.slots or merged.busy)  # the others wait for a slot
    merged.stuck = max(row.stuck for row in rows)  # every shard gets the worker's total
    merged.failing_handlers[:] = sorted({name for row in rows for name in row.failing_handlers})
    merged.draining = any(row.draining for row in rows)
    merged.left_out_queues[:] = sorted({queue for row in rows for queue in row.left_out_queues})
    return merged


def set_fleet(
    merged: worker_pb2.ListWorkersResponse, responses: list[worker_pb2.ListWorkersResponse]
) -> Iterator[None]:
    """Takes the highest of each count, because a worker is connected to every shard."""
    merged.returning = any(each.returning for each in responses)
    if not responses or not all(each.HasField("counts") for each in responses):
        return
    first, *others = (each.counts for each in responses)
    merged.counts.CopyFrom(first)
    merged.counts.lower_bounds = bool(others)
    for other in others:
        for own, more in (merged.counts.states, other.states), (merged.counts.queues, other.queues):
            for name in more:
                own[name] = max(own[name], more[name])
                yield


def host(rows: list[worker_pb2.Host]) -> worker_pb2.Host:
    merged = _summed(sorted(rows, key=lambda row: (not row.connected, -_ms(row.absent_since_time))))
    merged.join_time.FromMilliseconds(min(_ms(row.join_time) for row in rows))
    return merged


def swept(responses: list[Any]) -> Message:
    """Sums the responses to CancelRuns or RetryRuns with a filter."""
    own = (
        ["dropped_count", "superseded_count", "cancelled_key_count", "dismissed_count"]
        if isinstance(responses[0], run_pb2.RetryRunsResponse)
        else ["timer_count"]
    )
    merged: run_pb2.CancelRunsResponse = _summed(responses, "matched_count", "changed_count", *own)
    if "timer_count" in own and not all(each.HasField("timer_count") for each in responses):
        merged.ClearField("timer_count")
    merged.in_progress = any(each.in_progress for each in responses)
    jobs = sorted(_all(responses, "matched_jobs"), key=lambda job: (-job.run_count, job.job))
    _set(merged.matched_jobs, jobs, JOBS_LISTED_MAX)
    return merged


def problems(responses: list[job_pb2.ListProblemsResponse]) -> Message:
    """A pipeline is within one shard, and so is each group that has effects."""
    merged = job_pb2.ListProblemsResponse()
    if not set_scan_time(merged, responses):
        return merged
    merged.job_counts.update(
        sum((Counter(dict(each.job_counts)) for each in responses), Counter[str]())
    )
    merged.outdated = any(each.outdated for each in responses)
    alike = grouped(
        _all(responses, "groups"), lambda each: (each.problem.cause, each.problem.message)
    )
    merged.groups.extend(problem_groups.shown(map(_problem_group, alike)))
    return merged


def _problem_group(groups: list[job_pb2.ProblemGroup]) -> job_pb2.ProblemGroup:
    groups = sorted(groups, key=lambda group: not group.job_count)
    merged, causes = _summed(groups, "job_count"), [group.problem for group in groups]
    problem = merged.problem
    problem.run_count = sum(cause.run_count for cause in causes)
    problem.undone_count = sum(cause.undone_count for cause in causes)
    problem.urgent = any(cause.urgent for cause in causes)
    _set(merged.jobs, sorted(_all(groups, "jobs")), kinds.EXAMPLES)
    _set(problem.runs, _all(causes, "runs"), kinds.EXAMPLES)
    if times := [_ms(cause.since_time) for cause in causes if cause.HasField("since_time")]:
        problem.since_time.FromMilliseconds(min(times))
    kind = _KINDS.get(problem.cause)
    if merged.job_count > 1 and kind and kind.advises_each_job and not problem.blocked_by:
        problem.advice.CopyFrom(advice_proto(kind.advice(problem.subject)))
    return merged


def warnings(responses: list[job_pb2.ListWarningsResponse]) -> Message:
    merged = job_pb2.ListWarningsResponse()
    if not set_scan_time(merged, responses):
        return merged
    merged.outdated = any(each.outdated for each in responses)
    alike = grouped(_all(responses, "warnings"), lambda each: (each.kind, each.message))
    merged.warnings.extend(warning_service.shown(map(_warning, alike)))
    return merged


def _warning(rows: list[job_pb2.SetupWarning]) -> job_pb2.SetupWarning:
    merged = _summed(rows, "job_count")
    _set(merged.jobs, sorted(_all(rows, "jobs")), kinds.EXAMPLES)
    return merged


def overview(responses: list[_Overview]) -> Message:
    merged = _Overview()
    if not set_scan_time(merged, responses):
        return merged
    for field in merged.DESCRIPTOR.fields_by_name:
        if field.endswith("_count"):
            setattr(merged, field, sum(getattr(each, field) for each in responses))
    for field in "namespace_jobs", "queue_jobs", "queue_waiting", "queue_deferred":
        counts = sum((Counter(dict(getattr(each, field))) for each in responses), Counter[str]())
        getattr(merged, field).update(dict(counts.most_common(_summary.NAMES_MAX)))
    late = sorted(_all(responses, "late_runs"), key=lambda run: _ms(run.due_time))
    _set(merged.late_runs, late, _summary.EXAMPLES)
    late_jobs = sorted(_all(responses, "late_jobs"), key=lambda job: _ms(job.run.due_time))
    _set(merged.late_jobs, late_jobs, _summary.EXAMPLES)
    hours = sorted(_all(responses, "hours"), key=lambda hour: hour.start_time.seconds)
    by_hour = grouped(hours, lambda hour: hour.start_time.seconds)
    merged.hours.extend(map(_hour, by_hour[-_summary.HOURS :]))
    return merged


def _hour(hours: list[_Overview.Hour]) -> _Overview.Hour:
    merged = _summed(hours, "succeeded_count", "failed_count", "cancelled_count", "started_count")
    total_ms = sum(_ms(hour.mean_lateness) * hour.started_count for hour in hours)
    merged.mean_lateness.FromMilliseconds(total_ms // max(1, merged.started_count))
    merged.max_lateness.FromMilliseconds(max(_ms(hour.max_lateness) for hour in hours))
    return merged


def forecast(responses: list[_Forecast]) -> Message:
    """Sums forecasts, from the latest of their starting minutes."""
    merged, minutes = _Forecast(), _forecast.MINUTES
    if not set_scan_time(merged, responses):
        return merged
    start_ms = max(_ms(each.start_time) for each in responses)
    put_time(merged.start_time, start_ms)
    total = [0] * minutes
    queues: defaultdict[str, list[int]] = defaultdict(lambda: [0] * minutes)
    for each in responses:
        past = min(minutes, (start_ms - _ms(each.start_time)) // MINUTE_MS)
        loads = [(total, each.counts), *((queues[load.queue], load.counts) for load in each.queues)]
        for sums, counts in loads:
            sums[: minutes - past] = map(add, sums, counts[past:])
    merged.counts.extend(total)
    for name in sorted(queues, key=lambda name: -sum(queues[name]))[: _forecast.QUEUES_SHOWN]:
        merged.queues.add(queue=name, counts=queues[name])
    peaks = sorted(_all(responses, "peaks"), key=lambda peak: peak.count)
    jobs = {_ms(peak.time): peak.job for peak in peaks}
    for minute in sorted(range(minutes), key=lambda at: -total[at])[: _forecast.PEAKS_SHOWN]:
        if total[minute]:
            time_ms = start_ms + minute * MINUTE_MS
            put_time(merged.peaks.add(count=total[minute], job=jobs.get(time_ms)).time, time_ms)
    return merged


def set_scan_time(merged: Any, responses: Sequence[Any]) -> bool:
    """Sets the oldest scan time, or returns False if a shard's first scan is still running."""
    if not all(each.HasField("scan_time") for each in responses):
        return False
    put_time(merged.scan_time, min(_ms(each.scan_time) for each in responses))
    return True


def grouped(rows: Iterable[_M], key: Callable[[_M], Hashable]) -> list[list[_M]]:
    groups: defaultdict[Hashable, list[_M]] = defaultdict(list)
    for row in rows:
        groups[key(row)].append(row)
    return list(groups.values())


def _summed(rows: Sequence[_M], *fields: str) -> _M:
    """A copy of the first row, with the sums of these fields."""
    merged = type(rows[0])()
    merged.CopyFrom(rows[0])
    for field in fields:
        setattr(merged, field, sum(getattr(row, field) for row in rows))
    return merged


def _all(messages: Iterable[Message], field: str) -> list[Any]:
    return list(chain.from_iterable(getattr(message, field) for message in messages))


def _set(field: Any, items: Iterable[Any], most: int) -> None:
    del field[:]
    field.extend(islice(items, most))


def _ms(value: Any) -> int:
    return int(value.ToMilliseconds())
