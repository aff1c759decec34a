"""Splits a batch by the owners of its items, and puts the results back in request order.

Every shard gets the caller's request id. A shard records the items of each namespace separately,
and those records move with the namespace, so a retry is recognized however it is split.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from google.protobuf.message import Message
from google.rpc import status_pb2

from tocsin.v1 import job_pb2, run_pb2
from tocsin_node import admission
from tocsin_node.admission import RequestError, Violation, Violations
from tocsin_node.admission.fields import REQUEST_ID
from tocsin_node.core.model import namespace_of
from tocsin_node.core.result import Reason
from tocsin_node.service import status
from tocsin_node.service.context import CallContext
from tocsin_node.service.jobs._apply import JOBS_MAX
from tocsin_node.service.jobs._triggers import TRIGGERS_MAX
from tocsin_node.service.methods import Method
from tocsin_node.service.runs.changes import run_names
from tocsin_node.shards.routing import errors
from tocsin_node.shards.routing.routing import LAST_TRY_S, PAUSE_MAX_S, PAUSE_MIN_S, Routing
from tocsin_node.shards.spanning.parts import response_type

_RETRYABLE = (*errors.MISDIRECTED, "SHARD_UNAVAILABLE", "OVERLOADED", "DISK_FULL")
# The result of each job in a response that has `all_created`. It gets a name only if it is sent.
_CREATED = job_pb2.ApplyJobsResponse.Result(created=True, changed=True)


@dataclass(frozen=True)
class Batch:
    """How one kind of batch is split.

    Attributes:
        names: the full name of each item, or "" if it is invalid. No names at all if the request is
            malformed, which any shard reports.
        select: the request for the items at some places.
        results: the results in a response to that request.
        join: the response, given the request, all results and the shards' responses.
        field: what errors call the list of items.
    """

    names: Callable[[Any], Sequence[str]]
    select: Callable[[Any, list[int]], Message]
    results: Callable[[Any, Any], Sequence[Any]]
    join: Callable[[Any, list[Any], list[Any]], Message]
    field: str = ""


# Given a shard and a call, returns the results that the shard has stored for the whole batch.
Recall = Callable[[int, Method, Any, CallContext], Awaitable[dict[int, Any]]]


async def split(
    routing: Routing,
    batch: Batch,
    method: Method,
    request: Any,
    context: CallContext,
    *,
    recall: Recall | None,
) -> Message | bytes:
    context = replace(routing.with_deadline(context), is_part=False)
    parse = response_type(method).FromString
    namespaces = [namespace_of(name) for name in batch.names(request)]
    if not namespaces:
        return await routing.ask(routing.shard_id, method, request, context)
    results: dict[int, Any] = {}
    responses: list[Any] = []

    async def ask(shard: int, places: list[int], context: CallContext) -> None:
        part = request if len(places) == len(namespaces) else batch.select(request, places)
        responses.append(response := parse(await routing.ask(shard, method, part, context)))
        for at, (place, result) in enumerate(
            zip(places, batch.results(part, response), strict=True)
        ):
            if result.status.code and batch.field and at != place:
                _renumber(result.status, f"{batch.field}[{at}]", f"{batch.field}[{place}]")
            results[place] = result

    async def ask_once(shard: int, places: list[int]) -> None:
        """Leaves out the items that were applied before the cluster had shards."""
        if recall is None or len(places) == len(namespaces):
            return await ask(shard, places, context)
        try:
            return await ask(shard, places, replace(context, is_part=True))
        except RequestError as error:
            if error.reason != Reason.REQUEST_ID_REUSED:
                raise
        known = await recall(shard, method, request, context)
        results.update((place, known[place]) for place in places if place in known)
        if not (unknown := [place for place in places if place not in known]):
            responses.append(response_type(method)())
            return None
        return await ask(shard, unknown, context)

    async def send(shard: int, places: list[int]) -> RequestError | None:
        try:
            await ask_once(shard, places)
        except RequestError as error:
            routing.corrected(error)
            return error
        return None

    tries = 0
    while True:
        open_ = [place for place in range(len(namespaces)) if place not in results]
        groups = await _by_owner(routing, namespaces, open_, context)
        failures = list(filter(None, await asyncio.gather(*map(send, groups, groups.values()))))
        misdirected = {
            place: error for place in open_ if (error := _misdirection(results.get(place)))
        }
        if not failures and not misdirected:
            break
        tries += 1
        pause_s = min(PAUSE_MAX_S, PAUSE_MIN_S * (tries - 1))
        final = [error for error in failures if error.reason not in errors.MISDIRECTED]
        if final or context.timeout_s() < pause_s + LAST_TRY_S:
            error = [*final, *failures, *misdirected.values()][0]
            # A shard may also have applied some namespaces before it refused another.
            is_begun = bool(results) or len(failures) > 1 or error.reason in errors.MISDIRECTED
            raise interrupted(error, request) if is_begun else error
        for place, error in misdirected.items():
            routing.corrected(error)
            del results[place]
        async with routing.until_closed():
            await asyncio.sleep(pause_s)
    return batch.join(request, [results[place] for place in range(len(namespaces))], responses)


def interrupted(error: RequestError, request: Any) -> RequestError:
    """The error for a write that other shards may have applied."""
    if error.reason not in _RETRYABLE or getattr(request, "validate_only", False):
        return error
    return RequestError(
        "OUTCOME_UNKNOWN",
        f"the request may have been partly applied ({error.message}); "
        "retry with the same request id",
        detail={**error.detail, "cause": error.reason, "request_id": request.request_id},
    )


async def _by_owner(
    routing: Routing, namespaces: list[str], places: list[int], context: CallContext
) -> dict[int, list[int]]:
    """Groups items by owner. Invalid names join any group, since every shard rejects them."""
    named = dict.fromkeys(filter(None, map(namespaces.__getitem__, places)))
    owners = {namespace: await routing.owner(namespace, context) for namespace in named}
    other = next(iter(owners.values()), routing.shard_id)
    groups: defaultdict[int, list[int]] = defaultdict(list)
    for place in places:
        groups[owners.get(namespaces[place], other)].append(place)
    return groups


def _misdirection(result: Any) -> RequestError | None:
    if result is None or not result.status.code:
        return None
    error = status.from_status(result.status)
    return error if error.reason in errors.MISDIRECTED else None


def _renumber(item: status_pb2.Status, old: str, new: str) -> None:
    error = status.from_status(item)
    if any(each.field.startswith(old) for each in error.violations):
        violations = tuple(
            Violation(each.field.replace(old, new, 1), each.message) for each in error.violations
        )
        error = RequestError(
            error.reason, error.message.replace(old, new), violations, error.detail
        )
        item.CopyFrom(status.to_status(error, status.ITEM_BYTES_MAX))


def _has_id(request: Any) -> bool:
    return bool(REQUEST_ID.fullmatch(request.request_id))


def _job_names(request: job_pb2.ApplyJobsRequest) -> Sequence[str]:
    columns = request.columns
    count, places = len(columns.names), columns.places
    if count and (
        request.jobs
        or len(places) != count
        or len(columns.payloads) not in (0, count)
        or not 0 <= min(places) <= max(places) < len(columns.definitions)
    ):
        return ()
    names = columns.names or [job.name for job in request.jobs]
    return (
        list(map(admission.full_name, names)) if _has_id(request) and len(names) <= JOBS_MAX else ()
    )


def _select_jobs(request: job_pb2.ApplyJobsRequest, places: list[int]) -> Message:
    part = job_pb2.ApplyJobsRequest(request_id=request.request_id)
    if request.jobs:
        part.jobs.extend(request.jobs[place] for place in places)
        return part
    for name in "names", "places", "payloads":
        if column := getattr(request.columns, name):
            getattr(part.columns, name).extend(column[place] for place in places)
    # Unused definitions are left empty, so that an error names the others by their own index.
    definitions = [b""] * len(request.columns.definitions)
    for index in part.columns.places:
        definitions[index] = definitions[index] or request.columns.definitions[index]
    part.columns.definitions.extend(definitions)
    return part


def _job_results(part: job_pb2.ApplyJobsRequest, response: job_pb2.ApplyJobsResponse) -> Any:
    return [_CREATED] * len(part.columns.names) if response.all_created else response.results


def _join_jobs(request: Any, results: list[Any], responses: list[Any]) -> Message:
    if request.columns.names and all(result.created for result in results):
        return job_pb2.ApplyJobsResponse(all_created=True, reads_columns=True)
    joined = job_pb2.ApplyJobsResponse(results=results, reads_columns=True)
    for place, result in enumerate(results):
        if result is _CREATED:
            joined.results[place].name = admission.full_name(request.columns.names[place])
    return joined


def _trigger_names(request: job_pb2.TriggerJobsRequest) -> Sequence[str]:
    if not _has_id(request) or len(request.triggers) > TRIGGERS_MAX:
        return ()
    return [admission.full_name(trigger.name) for trigger in request.triggers]


def _select_triggers(request: job_pb2.TriggerJobsRequest, places: list[int]) -> Message:
    triggers = (request.triggers[place] for place in places)
    part = job_pb2.TriggerJobsRequest(
        request_id=request.request_id, triggers=triggers, may_overtake=request.may_overtake
    )
    for place, trigger in zip(places, part.triggers, strict=True):
        trigger.request_id = trigger.request_id or f"{request.request_id}-{place}"
    return part


def _run_names(request: run_pb2.CancelRunsRequest | run_pb2.RetryRunsRequest) -> Sequence[str]:
    """The run names of a request. One invalid name rejects the whole call."""
    faults = Violations()
    names = run_names(request, faults)
    if request.request_id or not request.validate_only:
        admission.request_id(request.request_id, faults)
    faults.refuse_if_any()
    return names


def _select_runs(request: Any, places: list[int]) -> Message:
    part: run_pb2.CancelRunsRequest = type(request)()
    part.CopyFrom(request)
    part.names[:] = [request.names[place] for place in places]
    return part


def _join_runs(request: Any, results: list[Any], responses: list[Any]) -> Message:
    changed_count = sum(not result.status.code for result in results)
    joined: run_pb2.RetryRunsResponse = type(responses[0])(
        results=results, matched_count=len(results), changed_count=changed_count
    )
    for response in responses if getattr(request, "downstream", False) else ():
        joined.downstream.extend(response.downstream)
    return joined


def _results(part: Any, response: Any) -> Any:
    return response.results


JOBS = Batch(_job_names, _select_jobs, _job_results, _join_jobs, "jobs")
TRIGGERS = Batch(
    _trigger_names,
    _select_triggers,
    _results,
    lambda request, results, responses: job_pb2.TriggerJobsResponse(results=results),
    "triggers",
)
RUNS = Batch(_run_names, _select_runs, _results, _join_runs)
