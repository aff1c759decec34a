"""The `AsyncClient` methods that preview, audit, explain and backfill a job's occurrences."""

import dataclasses
from collections.abc import Sequence
from datetime import datetime

from tocsin import _convert
from tocsin._items import items
from tocsin._transport.retry import request_id_or_new
from tocsin.calendar import OnExcluded
from tocsin.client._base import ServiceCalls
from tocsin.client._names import to_name, to_parent
from tocsin.schedule import At, Cron, Every, Schedule
from tocsin.types import (
    Backfill,
    Explanation,
    JobAudit,
    OccurrenceRange,
    Preview,
)
from tocsin.v1 import job_pb2


class OccurrenceCalls(ServiceCalls):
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
        """Returns the next fire times of a job or schedule. Stores nothing.

        Args:
            what: The name of a stored job, or one or more schedules.
            after: An aware datetime to start from. Default: now.
            count: The number of times to return, 1 to 1,000.
            exclusions, on_excluded: Calendars to apply to the schedules, as in `Job`. A stored job
                uses its own.
            job: A stored job whose schedules `what` would replace. Intervals count from its
                creation.

        Raises:
            NotFound: The job or a calendar does not exist.

        Example:
            >>> preview = client.preview(Cron("0 9 * * MON", "Europe/Berlin"), count=2)
            >>> [fire.local_time for fire in preview.fires]
            ['2027-01-04 09:00 CET', '2027-01-11 09:00 CET']
        """
        request = job_pb2.PreviewFireTimesRequest(
            count=count,
            exclusions=items(exclusions),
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
        return _convert.read(Preview, response)

    async def list_occurrences(
        self,
        name: str,
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        *,
        stale_ok: bool = False,
    ) -> list[OccurrenceRange]:
        """Returns a job's ledger, which records the outcome of each nominal time, oldest first.

        Args:
            from_time, to_time: Inclusive bounds. Default: the whole ledger.

        Raises:
            NotFound: The job does not exist.
        """
        ranges: list[OccurrenceRange] = []
        request = job_pb2.ListOccurrencesRequest(
            name=to_name(name), page_size=10_000, stale_ok=stale_ok
        )
        if from_time is not None:
            request.from_time.CopyFrom(_convert.timestamp(from_time))
        if to_time is not None:
            request.to_time.CopyFrom(_convert.timestamp(to_time))
        async for page in self._pages(lambda s: s.jobs.ListOccurrences, request):
            ranges.extend(_convert.read(OccurrenceRange, item) for item in page.ranges)
        return ranges

    async def audit_jobs(
        self,
        parent: str = "",
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        *,
        stale_ok: bool = False,
    ) -> list[JobAudit]:
        """Recomputes schedules and compares them with the ledger. Returns one result per job.

        Args:
            parent: A job as `namespace/job`, a namespace, or empty for all jobs.
            from_time, to_time: Audit nominal times after `from_time`, up to and including
                `to_time`. Default: all that can be recomputed.

        Example:
            >>> [(audit.name, audit.fault_count) for audit in client.audit_jobs()]
            [('default/report', 0)]
        """
        audits: dict[str, JobAudit] = {}
        request = job_pb2.AuditJobsRequest(parent=to_parent(parent), stale_ok=stale_ok)
        if from_time is not None:
            request.from_time.CopyFrom(_convert.timestamp(from_time))
        if to_time is not None:
            request.to_time.CopyFrom(_convert.timestamp(to_time))
        async for page in self._pages(lambda s: s.jobs.AuditJobs, request):
            for item in page.audits:
                part = _convert.read(JobAudit, item)
                before = audits.get(part.name)
                audits[part.name] = part if before is None else _joined(before, part)
        return list(audits.values())

    async def explain(
        self, name: str, time: datetime | str, *, stale_ok: bool = False
    ) -> list[Explanation]:
        """Explains why a job did or did not run at a given time.

        Args:
            time: An aware datetime, or a local time in the zone of the job's first cron schedule.
                Give a local time as a naive datetime or as text such as `2027-03-14T02:30`.

        Returns:
            One explanation, or two if a clock change repeats the local time.

        Raises:
            NotFound: The job does not exist.

        Example:
            >>> [each.is_nominal for each in client.explain("report", "2027-01-01T07:30")]
            [False]
        """
        request = job_pb2.ExplainOccurrenceRequest(name=to_name(name), stale_ok=stale_ok)
        if isinstance(time, str):
            request.local_time = time
        elif time.tzinfo is None:
            request.local_time = time.isoformat(timespec="seconds")
        else:
            request.time.CopyFrom(_convert.timestamp(time))
        response = await self._pool.call(
            lambda s: s.jobs.ExplainOccurrence, request, within=self.timeout
        )
        return [_convert.read(Explanation, item) for item in response.explanations]

    async def backfill(
        self,
        name: str,
        from_time: datetime,
        to_time: datetime | None = None,
        *,
        max_concurrent_runs: int = 0,
        again: bool = False,
        downstream: bool = False,
        validate_only: bool = False,
        request_id: str | None = None,
    ) -> Backfill:
        """Starts creating runs for past occurrences that were missed or skipped.

        The backfill continues in the cluster after this call returns. Follow it with
        `get_backfill`.

        Args:
            from_time, to_time: Nominal times, both inclusive. The default and maximum of `to_time`
                is the last decided time.
            max_concurrent_runs: The most unfinished runs that the backfill keeps at once, 1 to 100.
                0 means 10.
            again: Run every nominal time whatever its outcome, including times before the job's
                creation. These runs are named `<time>~<request_id>`.
            downstream: Also rerun the times of other jobs that need these, directly or not. Each
                waits for this backfill's upstream runs. At most 100 jobs and 20,000 runs.
            validate_only: Count the occurrences without changing anything.

        Raises:
            NotFound: The job does not exist.
            Conflict: The job already has an active backfill.

        Example:
            >>> start = datetime(2026, 12, 25, tzinfo=UTC)
            >>> client.backfill("report", start, again=True).total_count
            7
        """
        request = job_pb2.BackfillJobRequest(
            name=to_name(name),
            from_time=_convert.timestamp(from_time),
            max_concurrent_runs=max_concurrent_runs,
            again=again,
            downstream=downstream,
            validate_only=validate_only,
            request_id=request_id_or_new(request_id),
        )
        if to_time is not None:
            request.to_time.CopyFrom(_convert.timestamp(to_time))
        await self._require_fields(request)
        response = await self._pool.call(lambda s: s.jobs.BackfillJob, request, within=self.timeout)
        response.backfill.repeated &= bool(request_id)
        return _convert.read(Backfill, response.backfill)

    async def get_backfill(self, name: str, *, stale_ok: bool = False) -> Backfill | None:
        """Returns the progress of a job's latest backfill, or None if there was no recent one.

        Raises:
            NotFound: The job does not exist.
        """
        request = job_pb2.GetBackfillRequest(name=to_name(name), stale_ok=stale_ok)
        response = await self._pool.call(lambda s: s.jobs.GetBackfill, request, within=self.timeout)
        return _convert.read_optional(Backfill, response, "backfill")

    async def cancel_backfill(self, name: str, *, request_id: str | None = None) -> Backfill | None:
        """Stops a job's backfills and cancels their waiting runs. Running attempts continue.

        Returns:
            The job's latest backfill, or None if there was no recent one.

        Raises:
            NotFound: The job does not exist.
        """
        request = job_pb2.CancelBackfillRequest(
            name=to_name(name), request_id=request_id_or_new(request_id)
        )
        response = await self._pool.call(
            lambda s: s.jobs.CancelBackfill, request, within=self.timeout
        )
        return _convert.read_optional(Backfill, response, "backfill")


def _joined(before: JobAudit, part: JobAudit) -> JobAudit:
    """Merges two consecutive pages of one job's audit."""
    return dataclasses.replace(
        before,
        through_time=part.through_time,
        occurrence_count=before.occurrence_count + part.occurrence_count,
        fault_count=before.fault_count + part.fault_count,
        faults=(*before.faults, *part.faults),
        succeeded_count=before.succeeded_count + part.succeeded_count,
        failed_count=before.failed_count + part.failed_count,
        cancelled_count=before.cancelled_count + part.cancelled_count,
        unknown_result_count=before.unknown_result_count + part.unknown_result_count,
        unsuccessful=(*before.unsuccessful, *part.unsuccessful),
        not_cross_checked=tuple(
            dict.fromkeys([*before.not_cross_checked, *part.not_cross_checked])
        ),
    )
