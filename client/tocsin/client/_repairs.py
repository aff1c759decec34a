"""The `AsyncClient` method that repairs a pipeline."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from tocsin import _convert
from tocsin._transport.retry import request_id_or_new
from tocsin.client._base import ServiceCalls
from tocsin.client._names import to_name
from tocsin.types import Repair
from tocsin.v1 import job_pb2


class RepairCalls(ServiceCalls):
    async def repair(
        self,
        name: str,
        from_time: datetime,
        to_time: datetime | None = None,
        *,
        other_jobs: Sequence[str] = (),
        validate_only: bool = False,
        request_id: str | None = None,
    ) -> Repair:
        """Starts running a pipeline's unsuccessful times again, and returns the plan.

        It covers the job, the jobs below it, and the times that those need. Each time that failed
        or was cancelled, skipped or missed runs with the current definition, upstream first. What
        needs those times then runs again once. Repeating the call runs only what still fails.

        The repair continues in the cluster, and `cancel_backfill` stops it. To follow it, call
        this with `validate_only` until `in_progress` is false.

        Args:
            from_time, to_time: Nominal times of the job, both inclusive. The default and maximum of
                `to_time` is now.
            other_jobs: Up to 99 more jobs of the same shard, each treated like `name`.
            validate_only: Return the plan without changing anything.

        Raises:
            NotFound: A job does not exist.
            InvalidArgument: The repair has more than 100 jobs or 20,000 runs.

        Example:
            >>> client.repair("report", datetime(2026, 12, 25, tzinfo=UTC)).run_count
            0
        """
        request = job_pb2.RepairJobRequest(
            name=to_name(name),
            from_time=_convert.timestamp(from_time),
            other_jobs=[other_jobs] if isinstance(other_jobs, str) else other_jobs,
            validate_only=validate_only,
            request_id=request_id_or_new(request_id),
        )
        if to_time is not None:
            request.to_time.CopyFrom(_convert.timestamp(to_time))
        response = await self._pool.call(lambda s: s.jobs.RepairJob, request, within=self.timeout)
        response.repair.repeated &= bool(request_id)
        return _convert.read(Repair, response.repair)
