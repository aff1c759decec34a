"""The `AsyncClient` methods that finish undone work, or write it off."""

from collections.abc import Mapping
from datetime import datetime

from tocsin import _convert
from tocsin._transport.retry import request_id_or_new
from tocsin.client._base import ServiceCalls
from tocsin.client._names import to_name
from tocsin.types import Dismissal, Dismissed, Job, RepairPlan
from tocsin.v1 import job_pb2


class RepairCalls(ServiceCalls):
    async def repair_undone(
        self,
        parent: str,
        *,
        run: str = "",
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        job_periods: Mapping[str, tuple[datetime | None, datetime | None]] | None = None,
        gap: bool = False,
        relist: bool = False,
        validate_only: bool = False,
        plan_digest: str = "",
        request_id: str | None = None,
    ) -> RepairPlan:
        """Starts to finish the undone work of a job or namespace, and returns the plan.

        It uses the current definitions, repeats no success and changes no idempotency key. A stuck
        attempt is stopped and then retried, and may already have had its effect.

        The work continues in the cluster. To follow it, call this with `validate_only` until
        `in_progress` is false. With a period, also pass the plan's `to_time`.

        Args:
            parent: A job, or `NAMESPACE/`.
            run: Repair only this run. If it is not listed as undone but is running, its attempts
                are restarted, or with `RUN@PART` only that part's.
            from_time, to_time: Repair only these nominal times, both inclusive. That also runs the
                failed, cancelled, skipped and missed ones that are not listed as undone. The
                default and maximum of `to_time` is now. A period excludes `run`.
            job_periods: By a job's full name, a narrower first and last time, such as those of
                its own days. At most 10,000, and only with `from_time`.
            gap: Also run the times at which a job was deleted. First check that no other job has
                done their work.
            relist: Make each run list its parts again, and leave out the names that have succeeded.
                With `run`, this also takes a failed or cancelled run that is not listed as undone.
            validate_only: Return the plan without changing anything.
            plan_digest: That of such a plan, to repair only if the plan is still the same.

        Raises:
            Conflict: The plan has changed since `plan_digest`.
            NotFound: The job does not exist, or the namespace has none.
            InvalidArgument: The period begins in the future, or has more than 10,000 jobs or
                100,000 times without a success.

        Example:
            >>> client.repair_undone("report").complete
            True
            >>> christmas = datetime(2026, 12, 25, tzinfo=UTC)
            >>> client.repair_undone("report", from_time=christmas).run_count
            0
        """
        request = job_pb2.RepairUndoneRequest(
            parent=await self._parent_of(to_name(parent)),
            run=run,
            from_time=None if from_time is None else _convert.timestamp(from_time),
            to_time=None if to_time is None else _convert.timestamp(to_time),
            gap=gap,
            relist=relist,
            validate_only=validate_only,
            plan_digest=plan_digest,
            request_id=request_id_or_new(request_id),
        )
        for job, (first, last) in (job_periods or {}).items():
            request.job_periods.add(
                job=job,
                from_time=None if first is None else _convert.timestamp(first),
                to_time=None if last is None else _convert.timestamp(last),
            )
        await self._require_fields(request)
        done = await self._pool.call(lambda s: s.jobs.RepairUndone, request, within=self.timeout)
        done.plan.repeated &= bool(request_id)
        return _convert.read(RepairPlan, done.plan)

    async def dismiss(
        self,
        name: str,
        *,
        run: str = "",
        part: str = "",
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        note: str = "",
        validate_only: bool = False,
        plan_digest: str = "",
        request_id: str | None = None,
    ) -> Dismissed:
        """Writes off a job's undone work, so that it is no longer listed and will not run.

        A repair of that work is stopped. Only `retry_runs` with `even_if_dismissed` restarts it.

        Args:
            run: Dismiss only this run, and stop it if it has not ended.
            part: Dismiss only this part or host, and stop it. It then counts as tolerated,
                so its run can succeed and start the jobs that follow it.
            from_time, to_time: Nominal times, both inclusive. Default: all up to now.
            note: The reason, which everyone who may view the job can read. At most 256 characters.
            validate_only: Return what would be dismissed, without changing anything.
            plan_digest: That of such a dry run, to dismiss only if the work is still the same.

        Raises:
            Conflict: The work has changed since `plan_digest`.
            NotFound: The job does not exist.

        Example:
            >>> client.dismiss("report", note="sent by hand").dismissals
            ()
        """
        request = job_pb2.DismissFailuresRequest(
            name=to_name(name),
            from_time=None if from_time is None else _convert.timestamp(from_time),
            to_time=None if to_time is None else _convert.timestamp(to_time),
            request_id=request_id_or_new(request_id),
            run=run,
            part=part,
            note=note,
            validate_only=validate_only,
            plan_digest=plan_digest,
        )
        await self._require_fields(request)
        done = await self._pool.call(lambda s: s.jobs.DismissFailures, request, within=self.timeout)
        dismissals = tuple(_convert.read(Dismissal, each) for each in done.dismissals)
        return Dismissed(
            job=_convert.from_job(done.job),
            dismissals=dismissals,
            dismissed_count=done.dismissed_count or len(dismissals),
            repeated=done.repeated,
            plan_digest=done.plan_digest,
        )

    async def dismiss_failures(
        self,
        name: str,
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        *,
        request_id: str | None = None,
    ) -> Job:
        """Writes off a job's undone work, and returns the job.

        The times stay failed, and one that fails again is listed again. Without a period, this also
        covers its triggered runs.

        Args:
            from_time, to_time: Nominal times, both inclusive. Default: all up to now.

        Raises:
            NotFound: The job does not exist.

        Example:
            >>> client.dismiss_failures("report").undone_count
            0
        """
        done = await self.dismiss(name, from_time=from_time, to_time=to_time, request_id=request_id)
        return done.job
