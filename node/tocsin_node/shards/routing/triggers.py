"""Serves the messages of a trigger stream as TriggerJobs calls, one for each shard."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import RequestError, Violations
from tocsin_node.core.sharding import HOME
from tocsin_node.service import status
from tocsin_node.service.access.permission import of_name
from tocsin_node.service.context import CallContext
from tocsin_node.service.methods import METHODS, PATH_PREFIX
from tocsin_node.shards.routing import errors
from tocsin_node.shards.routing.routing import Routing

# For other shards. A client gives up a stream that is silent for 3 s, with all triggers on it.
ANSWER_WITHIN_S = 2.5

_BATCH = METHODS[PATH_PREFIX + "JobService/TriggerJobs"]
_Result = job_pb2.TriggerJobsResponse.Result


class ShardedTriggers:
    def __init__(self, routing: Routing) -> None:
        self._routing = routing

    def applies(self, context: CallContext) -> bool:
        return context.shard is None and self._routing.is_sharded

    async def trigger(
        self, request: job_pb2.StreamTriggersRequest, context: CallContext
    ) -> job_pb2.StreamTriggersResponse:
        """Triggers one message's runs. A shard that fails affects only its own triggers."""
        results: dict[int, _Result] = {}
        by_shard: dict[int, list[int]] = {}
        for at, trigger in enumerate(request.triggers):
            faults = Violations()
            admission.request_id(trigger.request_id, faults)  # a batch would make one up
            try:
                faults.refuse_if_any()
            except RequestError as error:
                results[at] = _refused(error, context)
                continue
            (namespace,) = of_name(trigger) or [""]
            by_shard.setdefault(self._routing.directory.hint(namespace) or HOME, []).append(at)
        unlimited = replace(context, time_remaining=lambda: None)
        own, bounded = (
            self._routing.shard_id,
            self._routing.with_deadline(unlimited, ANSWER_WITHIN_S),
        )
        parts = await asyncio.gather(
            *(
                self._part(
                    [request.triggers[at] for at in part], unlimited if shard == own else bounded
                )
                for shard, part in by_shard.items()
            )
        )
        for places, part in zip(by_shard.values(), parts, strict=True):
            results.update(zip(places, part, strict=True))
        ordered = [results[at] for at in range(len(results))]
        return job_pb2.StreamTriggersResponse(seq=request.seq, results=ordered)

    async def _part(
        self, triggers: Sequence[job_pb2.TriggerJobsRequest.Trigger], context: CallContext
    ) -> Sequence[_Result]:
        batch = job_pb2.TriggerJobsRequest(triggers=triggers, request_id=triggers[0].request_id)
        try:
            response = await self._routing.route(_BATCH, batch, context)
        except Exception as error:
            refusal = status.refusal_of(error) or status.internal(error, method="StreamTriggers")
            return [_refused(refusal, context)] * len(triggers)
        if isinstance(response, bytes):
            response = job_pb2.TriggerJobsResponse.FromString(response)
        assert isinstance(response, job_pb2.TriggerJobsResponse)
        return [
            each if each.HasField("run") else _refused(status.from_status(each.status), context)
            for each in response.results
        ]


def _refused(error: RequestError, context: CallContext) -> _Result:
    return _Result(status=status.to_status(errors.for_caller(error, context)))
