"""Sends entries to the cluster, and returns an answer for each. It knows nothing of their order."""

import asyncio
import contextlib
import functools
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, cast

from tocsin._call_time import timeout_metadata
from tocsin._transport.retry import new_request_id
from tocsin.client import AsyncClient, Client
from tocsin.client._triggered import BATCH_BYTES, BATCH_TRIGGERS
from tocsin.errors import ApiError, DeadlineExceeded, OutcomeUnknown, Overloaded, Unavailable
from tocsin.outbox import _days
from tocsin.outbox._entries import Entry
from tocsin.v1 import job_pb2, run_pb2

type Answer = run_pb2.Run | int | ApiError  # A cancellation gets its count.

_Message = job_pb2.TriggerJobsRequest.Trigger


def send(client: Client, entries: Sequence[Entry], within: float) -> list[Answer]:
    """Sends the entries side by side, and waits about `within` seconds at most."""
    return client._portal.run(_Sending(client._async, entries, within).run())


def is_outage(answer: Answer) -> bool:
    """Whether the cluster has not judged the request. Any other error is a refusal."""
    if isinstance(answer, Overloaded):
        return answer.reason != "QUOTA_EXCEEDED"
    return isinstance(answer, Unavailable | DeadlineExceeded | OutcomeUnknown)


def is_accepted(answer: Answer) -> bool:
    """RUN_NOT_FOUND answers the repeat of an accepted trigger whose run is no longer kept."""
    return not isinstance(answer, ApiError) or answer.reason == "RUN_NOT_FOUND"


def _has_age(entry: Entry) -> bool:
    """Whether it is a stored timer, which the cluster must judge as of the time of its call."""
    return entry.timer_lane is not None and entry.age > 0


class _Sending:
    """The calls of one `send`. Entries are addressed by their position."""

    def __init__(self, client: AsyncClient, entries: Sequence[Entry], within: float) -> None:
        self._client = client
        self._entries = entries
        self._within = within
        self._has_dates = [_days.could_change(each.days, within) for each in entries]
        self._answers: dict[int, Answer] = {}

    async def run(self) -> list[Answer]:
        # A call reports its own timeout better, but the check of the schema before it takes longer.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._within * 1.1):
                await self._call_all(list(self._groups()))
        silence = DeadlineExceeded(f"the cluster gave no answer within {self._within:g} s")
        return [self._answers.get(at, silence) for at in range(len(self._entries))]

    def _groups(self) -> Iterator[list[int]]:
        """A batch has one namespace, so that it needs only one shard."""
        by_namespace = defaultdict(list)
        for at, entry in enumerate(self._entries):
            if entry.is_cancel:
                yield [at]
            else:
                by_namespace[entry.job.rpartition("/")[0]].append(at)
        for positions in by_namespace.values():
            group: list[int] = []
            size_bytes = 0
            for at in positions:
                if size_bytes >= BATCH_BYTES or len(group) == BATCH_TRIGGERS:
                    yield group
                    group, size_bytes = [], 0
                group.append(at)
                size_bytes += len(self._entries[at].request)
            yield group

    async def _call_all(self, groups: Sequence[Sequence[int]]) -> None:
        if len(groups) == 1:
            await self._call(groups[0])
        else:
            await asyncio.gather(*map(self._call, groups))

    async def _call(self, group: Sequence[int]) -> None:
        if len(group) == 1:
            self._answers[group[0]] = await self._single(group[0])
            return
        try:
            answers = await self._batch(group)
        except ApiError as error:
            if not is_outage(error):  # One entry must not get the others refused.
                await self._call_all([[at] for at in group])
                return
            answers = [error] * len(group)
        for at, answer in zip(group, answers, strict=True):
            if not self._may_differ_in_dates(at, answer):
                self._answers[at] = answer
        await self._call_all([[at] for at in group if at not in self._answers])

    async def _batch(self, group: Sequence[int]) -> list[Answer]:
        triggers = map(self._message, group)
        request = job_pb2.TriggerJobsRequest(request_id=new_request_id(), triggers=triggers)
        await self._client._require_fields(request)
        router = self._client._pool
        method = self._with_ages("TriggerJobs", dict(zip(group, request.triggers, strict=True)))
        done = await router.call(method, request, within=self._within)
        answers: list[Answer] = []
        for trigger, result in zip(request.triggers, done.results, strict=True):
            if result.HasField("run"):
                answers.append(result.run)
            else:
                failure = router.endpoints.refused(next(iter(router.nodes)), result.status)
                answers.append(failure.error(trigger.request_id))
        return answers

    async def _single(self, at: int) -> Answer:
        answer = await self._ask(at)
        if self._may_differ_in_dates(at, answer):
            self._has_dates[at] = not self._has_dates[at]
            return await self._ask(at)
        return answer

    def _may_differ_in_dates(self, at: int, answer: Answer) -> bool:
        """The entry may have been accepted before midnight, and repeated after it."""
        is_reused = isinstance(answer, ApiError) and answer.reason == "REQUEST_ID_REUSED"
        return is_reused and bool(self._entries[at].days)

    async def _ask(self, at: int) -> Answer:
        entry = self._entries[at]
        # The cluster refuses a request that was first sent a day ago, but a row may wait longer.
        self._client._pool.caller.forget(entry.request_id)
        try:
            if entry.is_cancel:
                return await self._cancel(job_pb2.CancelByKeyRequest.FromString(entry.request))
            return await self._trigger(at)
        except ApiError as error:
            return error

    async def _cancel(self, request: job_pb2.CancelByKeyRequest) -> int:
        router = self._client._pool
        done = await router.call(lambda s: s.jobs.CancelByKey, request, within=self._within)
        return done.cancelled_count

    async def _trigger(self, at: int) -> run_pb2.Run:
        message = self._message(at)
        # A batched trigger has the fields of both single calls, under the same numbers.
        is_later = message.HasField("when")
        kind = job_pb2.TriggerJobLaterRequest if is_later else job_pb2.TriggerJobRequest
        request = kind.FromString(message.SerializeToString())
        await self._client._require_fields(request)
        if not _has_age(self._entries[at]):
            return await self._client._triggers.trigger(request, within=self._within)
        method = self._with_ages("TriggerJobLater" if is_later else "TriggerJob", {at: request})
        done = await self._client._pool.call(method, request, within=self._within)
        return cast("run_pb2.Run", done.run)

    def _with_ages(self, method: str, messages: Mapping[int, Any]) -> Callable[[Any], Any]:
        """Selects a method whose every try states the present ages. The leader adds the rest."""

        def call(stubs: Any, request: Any, *, timeout: float, metadata: Sequence[Any]) -> Any:
            for at, message in messages.items():
                if _has_age(entry := self._entries[at]):
                    age_s = entry.age + time.monotonic() - entry.read_time
                    message.age.FromMilliseconds(int(age_s * 1_000))
            metadata = (*metadata, timeout_metadata(timeout))
            return getattr(stubs.jobs, method)(request, timeout=timeout, metadata=metadata)

        return lambda stubs: functools.partial(call, stubs)

    def _message(self, at: int) -> _Message:
        entry = self._entries[at]
        message = _Message.FromString(entry.request)
        if self._has_dates[at]:
            message.params.update(_days.dates(entry.days))
        return message
