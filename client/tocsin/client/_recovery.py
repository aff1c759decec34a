"""The `AsyncClient` methods that bring back a deleted job, and skip work after a restore."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from tocsin import _convert
from tocsin._convert.common import to_enum
from tocsin._transport.retry import new_request_id, request_id_or_new
from tocsin.client._base import ServiceCalls
from tocsin.client._batch_errors import check_items
from tocsin.client._names import to_name
from tocsin.client._triggered import batches
from tocsin.types import HandledJob, ItemResult, Job, PauseCause, Trigger
from tocsin.v1 import job_pb2, queue_pb2


class RecoveryCalls(ServiceCalls):
    async def restore_job(
        self,
        job: Job,
        *,
        anchor_time: datetime,
        keep_pause: bool = False,
        delay_start_time: datetime | None = None,
        request_id: str | None = None,
        validate_only: bool = False,
    ) -> Job:
        """Creates a deleted job again, paused so that none of its runs starts.

        Its past `at` times do not run, and its upstream jobs need not exist.

        Args:
            job: The job as it was. It keeps its `occurrence_run_count`, and the cause and note of
                its pause, if it had one.
            anchor_time: When it was first created. Its intervals count from then.
            keep_pause: Remember what its pause stopped, and when it ends, for `end_restore`.
            delay_start_time: From when its `fixed_delay` counts.

        Raises:
            AlreadyExists: The name is taken.

        Example:
            >>> old = client.create_job(Job(name="cleanup", handler="clean"))
            >>> client.delete_job("cleanup")
            >>> client.restore_job(old, anchor_time=old.create_time).held
            True
        """
        cause = PauseCause(job.paused_by or PauseCause.PERSON) if job.paused else PauseCause.RESTORE
        request = job_pb2.CreateJobRequest(
            job=_convert.to_job(job),
            request_id=request_id_or_new(request_id),
            validate_only=validate_only,
            restored=job_pb2.RestoredJob(
                anchor_time=_convert.timestamp(anchor_time),
                occurrence_run_count=job.occurrence_run_count,
                paused_by=to_enum(queue_pb2.PauseCause, cause),
                pause_note=job.pause_note if job.paused else "",
            ),
        )
        if delay_start_time is not None:
            request.restored.delay_start_time.CopyFrom(_convert.timestamp(delay_start_time))
        if keep_pause and job.paused:
            request.restored.plain_pause = not job.held
            if job.resume_time is not None:
                request.restored.resume_time.CopyFrom(_convert.timestamp(job.resume_time))
        await self._require_fields(request)
        response = await self._pool.call(lambda s: s.jobs.CreateJob, request, within=self.timeout)
        return _convert.from_job(response.job)

    async def end_restore(self, name: str, *, request_id: str | None = None) -> Job:
        """Gives a job that is `held_for_restore` its own pause back. Any other is left unchanged.

        Example:
            >>> created = client.create_job(Job(name="tidy", handler="clean"))
            >>> old = client.pause_job(created.name, hold=False)
            >>> client.delete_job("tidy")
            >>> job = client.restore_job(old, anchor_time=old.create_time, keep_pause=True)
            >>> job.held, client.end_restore("tidy").held
            (True, False)
        """
        request = job_pb2.ResumeJobRequest(
            name=to_name(name), request_id=request_id_or_new(request_id), end_restore=True
        )
        await self._require_fields(request)
        response = await self._pool.call(lambda s: s.jobs.ResumeJob, request, within=self.timeout)
        return _convert.from_job(response.job)

    async def restore_timers(
        self,
        timers: Sequence[Trigger],
        *,
        if_unknown: bool = False,
        backup_time: datetime | None = None,
        validate_only: bool = False,
        check: bool = True,
    ) -> list[ItemResult]:
        """Sets timers from a backup, and returns a result for each.

        A timer is refused as `KEY_USED` if its job has used or cancelled its key, and as
        `KEY_UNKNOWN` if the job no longer knows that. One without a key needs a `request_id`.

        Args:
            if_unknown: Set a timer instead of refusing it as `KEY_UNKNOWN`.
            backup_time: If the namespace was offboarded after this, every timer is `KEY_UNKNOWN`.
            validate_only: Only check the keys.
            check: Raise if a timer is refused. With False, read each result's `ok`.

        Raises:
            BatchError: A timer was refused, other than as `KEY_USED`. The others are set.

        Example:
            >>> client.cancel_by_key("report", "order-7")
            0
            >>> client.restore_timers([Trigger("report", key="order-7", delay="1h")])[0].reason
            'KEY_USED'
        """
        results: list[ItemResult] = []
        for batch in batches(timers, new_request_id()):
            for each in batch.triggers:
                each.restored.if_unknown, each.restored.validate_only = if_unknown, validate_only
                if backup_time is not None:
                    each.restored.backup_time.CopyFrom(_convert.timestamp(backup_time))
            done = await self._pool.call(lambda s: s.jobs.TriggerJobs, batch, within=self.timeout)
            for each, result in zip(batch.triggers, done.results, strict=True):
                item = _convert.from_item_status(each.name, result.status)
                results.append(replace(item, key=each.key))
        if check:
            check_items(results, harmless=["KEY_USED"])
        return results

    async def skip_handled(
        self,
        namespace: str,
        until: datetime | None,
        *,
        validate_only: bool = False,
        with_left: bool = False,
    ) -> list[HandledJob]:
        """After `tocsin restore`, skips a namespace's work that was due until a time.

        It affects only jobs whose queue the restore still pauses, and is safe to repeat. A job with
        many runs can be listed in several parts. Needs an admin.

        Args:
            until: With `validate_only`, None means the time of the restore.
            with_left: Also list the jobs that keep some of that work, each with a `left_reason`.

        Raises:
            InvalidArgument: `until` is after the restore.

        Example:
            >>> client.skip_handled("default", None, validate_only=True)
            []
        """
        request = job_pb2.SkipHandledRequest(
            parent=namespace,
            until_time=None if until is None else _convert.timestamp(until),
            validate_only=validate_only,
            request_id=new_request_id(),
        )
        pages = self._pages(lambda s: s.jobs.SkipHandled, request)
        return [
            _convert.read(HandledJob, each)
            async for page in pages
            for each in (*page.jobs, *(page.left_jobs if with_left else ()))
        ]
