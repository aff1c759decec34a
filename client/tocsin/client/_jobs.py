"""The `AsyncClient` methods that call JobService."""

from __future__ import annotations

import asyncio
import collections
import dataclasses
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Unpack

from tocsin import _convert
from tocsin._tracing import propagation
from tocsin._transport.retry import new_request_id
from tocsin.calendar import OnExcluded
from tocsin.client._base import PAGE_SIZE
from tocsin.client._handlers import JobFields, job_of
from tocsin.client._runs import RunCalls
from tocsin.client._trigger_stream import Triggers
from tocsin.client._triggered import AsyncTriggeredRun, AsyncTriggeredRuns, trigger_all
from tocsin.errors import Conflict, InvalidArgument
from tocsin.schedule import At, Cron, Every, Schedule
from tocsin.types import (
    Applied,
    Backfill,
    Explanation,
    Job,
    JobAudit,
    JobResult,
    OccurrenceRange,
    Preview,
    Trigger,
)
from tocsin.v1 import job_pb2

UPDATE_TRIES = 10  # when others change the job at the same time
BATCH_JOBS = 500  # of one ApplyJobs call,
BATCH_BYTES = 1024 * 1024  # and about so many bytes,
BATCHES_MAX = 4  # and so many calls at a time


class JobCalls(RunCalls):
    """Job definitions, triggers, history and backfills.

    Extends RunCalls because the run that a trigger returns can be waited for.
    """

    _triggers: Triggers
    _by_column: bool

    async def create_job(
        self, job: Job, *, request_id: str | None = None, validate_only: bool = False
    ) -> Job:
        """Stores a new job; AlreadyExists if there is one of that name."""
        request = job_pb2.CreateJobRequest(
            job=_convert.to_job(job),
            request_id=request_id or new_request_id(),
            validate_only=validate_only,
        )
        response = await self._pool.call(lambda s: s.jobs.CreateJob, request, within=self.timeout)
        return _convert.from_job(response.job)

    async def apply_job(
        self,
        job: Job | str | None = None,
        *,
        handler: Callable[..., Any] | str | None = None,
        schedule: Schedule | Sequence[Schedule] = (),
        args: Mapping[str, Any] | None = None,
        request_id: str | None = None,
        validate_only: bool = False,
        **fields: Unpack[JobFields],
    ) -> Applied:
        """Makes the stored job what is said here, creating it if need be; the same is no change.

            await client.apply_job(handler=send_report, schedule=Cron("0 7 * * *"))
            await client.apply_job("prod/ny", handler=send_report, args={"region": "ny"})
            await client.apply_job(Job(name="prod/ny", handler="send_report"))

        Args:
            job: a Job, which says everything itself; else the job's name. None: the handler's name.
            handler: a function that a worker of this program declares as its handler, or the name
                of a handler.
            schedule: one or several; none: it runs only when triggered.
            args: the handler's arguments, which must fit it.
            fields: what else a Job may say, by the names that it has there.

        Raises:
            NotAHandler: no worker has declared the function.
            TypeError: `args` do not fit it.
            Conflict: `etag` is not 0 and the job has changed since.
        """
        wanted = job_of(job, handler, schedule, args, fields)
        request = job_pb2.UpdateJobRequest(
            job=_convert.to_job(wanted),
            allow_missing=True,
            request_id=request_id or new_request_id(),
            validate_only=validate_only,
        )
        response = await self._pool.call(lambda s: s.jobs.UpdateJob, request, within=self.timeout)
        return _convert.from_update(response)

    async def update_job(
        self,
        name: str,
        *,
        handler: str | None = None,
        schedule: Schedule | Sequence[Schedule] | None = None,
        cron: str | None = None,
        args: Mapping[str, Any] | None = None,
        validate_only: bool = False,
        **fields: Unpack[JobFields],
    ) -> Applied:
        """Replaces only the given attributes of a job. The result lists the `differences`.

        Concurrent changes to other attributes are kept.

        Args:
            schedule: replaces all schedules.
            cron: replaces the expression of the job's one cron schedule, and keeps its zone.

        Raises:
            NotFound: there is no such job.
            Conflict: `etag` is given and the job has changed since.
            ValueError: `cron` is given, and the job has no cron schedule or several.
        """
        if unknown := fields.keys() - JobFields.__annotations__.keys():
            raise TypeError(f"update_job cannot set {', '.join(sorted(unknown))}")
        if cron is not None and schedule is not None:
            raise TypeError("cron and schedule are mutually exclusive")
        given = job_of(name, handler or "", schedule or (), args, fields)
        others = {"handler": handler, "schedules": schedule, "payload": args}
        keys = [*fields, *(key for key, value in others.items() if value is not None)]
        changes = {key: getattr(given, key) for key in keys if key != "etag"}
        for key, dependent in (
            ("exclusions", "on_excluded"),
            ("concurrency_key", "max_concurrent_per_key"),
        ):
            if key in changes and not changes[key]:
                changes[dependent] = getattr(given, dependent)
        for tries_left in reversed(range(UPDATE_TRIES)):
            old = await self.get_job(name)
            if cron is not None:
                changes["schedules"] = _with_expression(old, cron)
            wanted = dataclasses.replace(old, etag=given.etag or old.etag, **changes)
            try:
                applied = await self.apply_job(wanted, validate_only=validate_only)
                break
            except Conflict as error:
                if error.reason != "ETAG_MISMATCH" or given.etag or not tries_left:
                    raise
        pairs = {key: (getattr(old, key), getattr(applied.job, key)) for key in changes}
        differences = {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}
        return dataclasses.replace(applied, differences=differences)

    async def apply_jobs(
        self, jobs: Iterable[Job], *, request_id: str | None = None
    ) -> list[JobResult]:
        """`apply_job` for many, in batches: the fast way to store them. One result each, in order.

        A job that is refused keeps no other from being stored; its result says why. The timeout
        holds for each batch.

        Args:
            request_id: batches get it with their number, so a repeat of the whole call must hold
                the same jobs in the same order.

        Raises:
            ApiError: of some jobs it is not known what became; repeat the call under the same id.
        """
        request_id = request_id or new_request_id()
        results: list[JobResult] = []
        calls: collections.deque[asyncio.Task[list[JobResult]]] = collections.deque()
        try:
            for number, batch in enumerate(_batches(jobs)):
                batch.request_id = f"{request_id}-{number}"
                calls.append(asyncio.create_task(self._apply_batch(batch)))
                if len(calls) >= BATCHES_MAX:
                    results += await calls.popleft()
            while calls:
                results += await calls.popleft()
        finally:
            for call in calls:
                call.cancel()
            await asyncio.gather(*calls, return_exceptions=True)
        return results

    async def _apply_batch(self, batch: job_pb2.ApplyJobsRequest) -> list[JobResult]:
        """Sends jobs by column to a node that reads them so, else as a message for each."""
        by_column = self._by_column
        request = batch if by_column else _in_messages(batch)
        try:
            response = await self._pool.call(
                lambda s: s.jobs.ApplyJobs, request, within=self.timeout
            )
        except InvalidArgument as error:
            if not by_column or error.field != "jobs":
                raise
            self._by_column = False  # an older node leads now, and has seen no jobs
            return await self._apply_batch(batch)
        self._by_column = response.reads_columns
        return _convert.from_job_results(response, batch.columns.names)

    async def get_job(self, name: str, *, stale_ok: bool = False) -> Job:
        """One job. `stale_ok`: from the state of whichever node is asked, which may lag."""
        request = job_pb2.GetJobRequest(name=name, stale_ok=stale_ok)
        response = await self._pool.call(lambda s: s.jobs.GetJob, request, within=self.timeout)
        return _convert.from_job(response.job)

    async def dependants_of(self, name: str) -> list[str]:
        """Names of the jobs that come after a job, in order, the first 100."""
        request = job_pb2.GetJobRequest(name=name)
        response = await self._pool.call(lambda s: s.jobs.GetJob, request, within=self.timeout)
        return list(response.dependants)

    async def list_jobs(
        self, parent: str = "", filter: str = "", *, stale_ok: bool = False
    ) -> AsyncIterator[Job]:
        """All jobs of a namespace (or of all) by name, fetched in pages.

        Args:
            filter: terms that must all hold, such as "label.team=pay queue=slow paused=true".
        """
        token = ""
        while True:
            request = job_pb2.ListJobsRequest(
                parent=parent,
                filter=filter,
                page_size=PAGE_SIZE,
                page_token=token,
                stale_ok=stale_ok,
            )
            page = await self._pool.call(lambda s: s.jobs.ListJobs, request, within=self.timeout)
            for job in page.jobs:
                yield _convert.from_job(job)
            token = page.next_page_token
            if not token:
                return

    async def delete_job(
        self,
        name: str,
        *,
        cancel_active_runs: bool = False,
        etag: int = 0,
        request_id: str | None = None,
    ) -> None:
        """Removes a job; FailedPrecondition if it has active runs that are not to be cancelled."""
        request = job_pb2.DeleteJobRequest(
            name=name,
            etag=etag,
            cancel_active_runs=cancel_active_runs,
            request_id=request_id or new_request_id(),
        )
        await self._pool.call(lambda s: s.jobs.DeleteJob, request, within=self.timeout)

    async def pause_job(self, name: str, note: str = "", *, request_id: str | None = None) -> Job:
        """Stops deciding occurrences; runs that exist go on. `note`: who and why, for people."""
        request = job_pb2.PauseJobRequest(
            name=name, note=note, request_id=request_id or new_request_id()
        )
        response = await self._pool.call(lambda s: s.jobs.PauseJob, request, within=self.timeout)
        return _convert.from_job(response.job)

    async def resume_job(self, name: str, *, request_id: str | None = None) -> Job:
        """Ends a pause; what came due during it follows the job's misfire policy."""
        request = job_pb2.ResumeJobRequest(name=name, request_id=request_id or new_request_id())
        response = await self._pool.call(lambda s: s.jobs.ResumeJob, request, within=self.timeout)
        return _convert.from_job(response.job)

    async def trigger(
        self, name: str, *, payload: bytes | None = None, request_id: str | None = None
    ) -> AsyncTriggeredRun:
        """Makes a run now, named `.../manual-<request_id>`; `await run.wait()` gives its end.

        Have as many calls outstanding as you like: they share one stream to the leader, so that
        thousands a second are made, and each has its own answer as if it were alone.

        Args:
            payload: given to the handler in place of the job's.
        """
        request = job_pb2.TriggerJobRequest(
            name=name,
            payload_override=None if payload is None else _convert.to_payload(payload),
            request_id=request_id or new_request_id(),
        )
        if trace := propagation.current():
            request.traceparent, request.tracestate = trace
        run = await self._triggers.trigger(request, within=self.timeout)
        return AsyncTriggeredRun._read(run, self)

    async def trigger_many(
        self, triggers: Iterable[Trigger | str], *, request_id: str | None = None
    ) -> AsyncTriggeredRuns:
        """`trigger` for many: jobs by name, or `Trigger(job, payload)`. One run for each, in order.

        They are sent in batches, each of which the timeout holds for. A trigger that is refused
        keeps no other from its run; `refused` of the result says why.

        Args:
            request_id: each trigger gets it with its number, so a repeat of the whole call must
                hold the same ones in the same order; 1 to 56 characters.

        Raises:
            ApiError: of some it is not known what became; repeat the call under the same id.
        """
        wanted = [Trigger(each) if isinstance(each, str) else each for each in triggers]

        async def send(batch: job_pb2.TriggerJobsRequest) -> job_pb2.TriggerJobsResponse:
            return await self._pool.call(lambda s: s.jobs.TriggerJobs, batch, within=self.timeout)

        return await trigger_all(self, send, wanted, request_id or new_request_id())

    async def preview(
        self,
        what: str | Schedule | Sequence[Schedule],
        *,
        after: datetime | None = None,
        count: int = 5,
        exclusions: Sequence[str] = (),
        on_excluded: OnExcluded | str = OnExcluded.DEFAULT,
        job: str = "",
    ) -> Preview:
        """The next nominal times of a stored job (by name), or of schedules that are not stored.

        Args:
            exclusions, on_excluded: calendars to try with schedules; a stored job has its own.
            job: name of the stored job in whose place the schedules are tried, from whose creation
                an interval counts.
        """
        request = job_pb2.PreviewFireTimesRequest(
            count=count,
            exclusions=exclusions,
            on_excluded=_convert.to_on_excluded(OnExcluded(on_excluded)),
            name=job,
        )
        if isinstance(what, str):
            request.name = what
        else:
            schedules = (what,) if isinstance(what, Cron | Every | At) else what
            request.schedules.extend(_convert.to_schedule(schedule) for schedule in schedules)
        if after is not None:
            request.after.CopyFrom(_convert.timestamp(after))
        response = await self._pool.call(
            lambda s: s.jobs.PreviewFireTimes, request, within=self.timeout
        )
        return _convert.from_preview(response)

    async def list_occurrences(
        self,
        name: str,
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        *,
        stale_ok: bool = False,
    ) -> list[OccurrenceRange]:
        """The ledger of a job, oldest first: what became of each nominal time."""
        ranges: list[OccurrenceRange] = []
        request = job_pb2.ListOccurrencesRequest(name=name, page_size=10_000, stale_ok=stale_ok)
        if from_time is not None:
            request.from_time.CopyFrom(_convert.timestamp(from_time))
        if to_time is not None:
            request.to_time.CopyFrom(_convert.timestamp(to_time))
        while True:
            page = await self._pool.call(
                lambda s: s.jobs.ListOccurrences, request, within=self.timeout
            )
            ranges.extend(_convert.from_range(item) for item in page.ranges)
            if not page.next_page_token:
                return ranges
            request.page_token = page.next_page_token

    async def audit_jobs(
        self,
        parent: str = "",
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        *,
        stale_ok: bool = False,
    ) -> list[JobAudit]:
        """Recomputes schedules and compares them with the ledger; one result for each job.

        Args:
            parent: a job, a namespace, or nothing for all jobs.
        """
        audits: dict[str, JobAudit] = {}
        request = job_pb2.AuditJobsRequest(parent=parent, stale_ok=stale_ok)
        if from_time is not None:
            request.from_time.CopyFrom(_convert.timestamp(from_time))
        if to_time is not None:
            request.to_time.CopyFrom(_convert.timestamp(to_time))
        while True:
            page = await self._pool.call(lambda s: s.jobs.AuditJobs, request, within=self.timeout)
            for item in page.audits:
                part = _convert.from_audit(item)
                before = audits.get(part.name)
                audits[part.name] = part if before is None else _joined(before, part)
            if not page.next_page_token:
                return list(audits.values())
            request.page_token = page.next_page_token

    async def explain(
        self, name: str, time: datetime | str, *, stale_ok: bool = False
    ) -> list[Explanation]:
        """Why a job ran at a time, or did not: the causal chain, by log index.

        Args:
            time: an aware datetime; or a text such as "2027-03-14T02:30" or a naive datetime, on
                the clock of the job's first cron schedule. That clock may show a time twice: then
                there are two explanations.
        """
        request = job_pb2.ExplainOccurrenceRequest(name=name, stale_ok=stale_ok)
        if isinstance(time, str):
            request.local_time = time
        elif time.tzinfo is None:
            request.local_time = time.isoformat(timespec="seconds")
        else:
            request.time.CopyFrom(_convert.timestamp(time))
        response = await self._pool.call(
            lambda s: s.jobs.ExplainOccurrence, request, within=self.timeout
        )
        return [_convert.from_explanation(item) for item in response.explanations]

    async def backfill(
        self,
        name: str,
        from_time: datetime,
        to_time: datetime | None = None,
        *,
        max_concurrent_runs: int = 0,
        again: bool = False,
        validate_only: bool = False,
        request_id: str | None = None,
    ) -> Backfill:
        """Has occurrences run that were missed or skipped; it goes on in the cluster.

        Args:
            from_time, to_time: nominal times, both inclusive; `to_time` is at most, and by default,
                the last decided one.
            max_concurrent_runs: of it that are not over, at a time; 0: 10.
            again: every nominal time, whatever became of it, also before the job's creation; their
                runs are named `<time>~<request_id>`.
            validate_only: count them, and change nothing.

        Raises:
            Conflict: another backfill of the job goes on.
        """
        request = job_pb2.BackfillJobRequest(
            name=name,
            from_time=_convert.timestamp(from_time),
            max_concurrent_runs=max_concurrent_runs,
            again=again,
            validate_only=validate_only,
            request_id=request_id or new_request_id(),
        )
        if to_time is not None:
            request.to_time.CopyFrom(_convert.timestamp(to_time))
        response = await self._pool.call(lambda s: s.jobs.BackfillJob, request, within=self.timeout)
        return _convert.from_backfill(response.backfill)

    async def get_backfill(self, name: str, *, stale_ok: bool = False) -> Backfill | None:
        """How far the newest backfill of a job has come; None if there was none lately."""
        request = job_pb2.GetBackfillRequest(name=name, stale_ok=stale_ok)
        response = await self._pool.call(lambda s: s.jobs.GetBackfill, request, within=self.timeout)
        return _convert.from_backfill(response.backfill) if response.HasField("backfill") else None

    async def cancel_backfill(self, name: str, *, request_id: str | None = None) -> Backfill | None:
        """Ends the backfill of a job and cancels its runs that wait; the newest one, if any."""
        request = job_pb2.CancelBackfillRequest(
            name=name, request_id=request_id or new_request_id()
        )
        response = await self._pool.call(
            lambda s: s.jobs.CancelBackfill, request, within=self.timeout
        )
        return _convert.from_backfill(response.backfill) if response.HasField("backfill") else None


def _with_expression(job: Job, expr: str) -> tuple[Schedule, ...]:
    count = sum(isinstance(each, Cron) for each in job.schedules)
    if count != 1:
        raise ValueError(f"job {job.name} has {count} cron schedules: pass schedule=...")
    return tuple(
        dataclasses.replace(each, expr=expr) if isinstance(each, Cron) else each
        for each in job.schedules
    )


def _joined(before: JobAudit, part: JobAudit) -> JobAudit:
    """Two parts of one job's audit as one."""
    return dataclasses.replace(
        before,
        through_time=part.through_time,
        occurrence_count=before.occurrence_count + part.occurrence_count,
        fault_count=before.fault_count + part.fault_count,
        faults=(*before.faults, *part.faults),
        not_cross_checked=tuple(
            dict.fromkeys([*before.not_cross_checked, *part.not_cross_checked])
        ),
    )


def _batches(jobs: Iterable[Job]) -> Iterator[job_pb2.ApplyJobsRequest]:
    """Jobs by column, in requests of a size that depends on the jobs alone."""
    names: list[str] = []
    payloads: list[bytes] = []
    places: dict[bytes, int] = {}  # of definitions, in their order
    numbers: list[int] = []
    size_bytes = 0

    def request() -> job_pb2.ApplyJobsRequest:
        columns = job_pb2.ApplyJobsRequest.Columns(
            names=names, definitions=places, places=numbers, payloads=payloads
        )
        return job_pb2.ApplyJobsRequest(columns=columns)

    for job in jobs:
        payload, definition = _convert.to_payload(job.payload), _convert.definition_of(job)
        more_bytes = len(job.name) + len(payload) + len(definition)
        if names and (len(names) == BATCH_JOBS or size_bytes + more_bytes > BATCH_BYTES):
            yield request()
            names, payloads, places, numbers, size_bytes = [], [], {}, [], 0
        names.append(job.name)
        payloads.append(payload)
        numbers.append(places.setdefault(definition, len(places)))
        size_bytes += more_bytes
    if names:
        yield request()


def _in_messages(batch: job_pb2.ApplyJobsRequest) -> job_pb2.ApplyJobsRequest:
    """The same request with a message for each job."""
    request, columns = job_pb2.ApplyJobsRequest(request_id=batch.request_id), batch.columns
    definitions = list(columns.definitions)
    for name, place, payload in zip(columns.names, columns.places, columns.payloads, strict=True):
        message = request.jobs.add()
        message.MergeFromString(definitions[place])
        message.name, message.payload = name, payload
    return request
