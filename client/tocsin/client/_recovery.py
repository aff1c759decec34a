"""The `AsyncClient` methods that bring back a deleted job, and skip work after a restore."""

from __future__ import annotations

from datetime import datetime

from tocsin import _convert
from tocsin._convert.common import to_enum
from tocsin._transport.retry import new_request_id, request_id_or_new
from tocsin.client._base import ServiceCalls
from tocsin.types import HandledJob, Job, PauseCause
from tocsin.v1 import job_pb2, queue_pb2

RECOVERY_SCHEMA = 8


class RecoveryCalls(ServiceCalls):
    async def restore_job(
        self,
        job: Job,
        *,
        anchor_time: datetime,
        request_id: str | None = None,
        validate_only: bool = False,
    ) -> Job:
        """Creates a deleted job again, paused with a hold. Needs release 0.5.0 on every node.

        Its past `at` times do not run, and its upstream jobs need not exist.

        Args:
            job: The job as it was. It keeps its `occurrence_run_count`, and the cause and note of
                its pause, if it had one.
            anchor_time: When it was first created. Its intervals count from then.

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
        await self._require_schema(RECOVERY_SCHEMA, "restoring a job")
        response = await self._pool.call(lambda s: s.jobs.CreateJob, request, within=self.timeout)
        return _convert.from_job(response.job)

    async def skip_handled(
        self, namespace: str, until: datetime | None, *, validate_only: bool = False
    ) -> list[HandledJob]:
        """After `tocsin restore --paused`, skips a namespace's work that was due until a time.

        It affects only jobs whose queue the restore still pauses, and is safe to repeat. A job with
        many runs can be listed in several parts. Needs an admin, and release 0.5.0 on every node.

        Args:
            until: With `validate_only`, None means the time of the restore.

        Raises:
            InvalidArgument: `until` is after the restore.

        Example:
            >>> client.skip_handled("default", None, validate_only=True)
            []
        """
        await self._require_schema(RECOVERY_SCHEMA, "skipping handled work")
        request = job_pb2.SkipHandledRequest(
            parent=namespace,
            until_time=None if until is None else _convert.timestamp(until),
            validate_only=validate_only,
            request_id=new_request_id(),
        )
        pages = self._pages(lambda s: s.jobs.SkipHandled, request)
        return [_convert.read(HandledJob, each) async for page in pages for each in page.jobs]
