"""The `AsyncClient` method that reads a job's graph."""

from __future__ import annotations

from datetime import datetime

from tocsin import _convert
from tocsin._convert import timestamp
from tocsin.client._base import ServiceCalls
from tocsin.graph import JobGraph
from tocsin.v1 import overview_pb2


class GraphCalls(ServiceCalls):
    async def job_graph(
        self,
        name: str,
        time: datetime | str | None = None,
        *,
        max_jobs: int = 0,
        stale_ok: bool = False,
    ) -> JobGraph:
        """Returns a job's upstream and downstream jobs, with their state for one scheduled time.

        It follows `needs` and `after`, through the jobs that the caller may view.

        Args:
            time: Chooses the job's newest nominal time up to this one, given as for `explain`.
                Default: now.
            max_jobs: How many of the nearest jobs to return, up to 500. Default: 100.

        Raises:
            NotFound: The job does not exist.

        Example:
            >>> [node.job for node in client.job_graph("report").nodes]
            ['default/report']
        """
        request = overview_pb2.GetJobGraphRequest(name=name, max_jobs=max_jobs, stale_ok=stale_ok)
        if isinstance(time, str):
            request.local_time = time
        elif time is not None and time.tzinfo is None:
            request.local_time = time.isoformat(timespec="seconds")
        elif time is not None:
            request.time.CopyFrom(timestamp(time))
        response = await self._pool.call(
            lambda s: s.overview.GetJobGraph, request, within=self.timeout
        )
        return _convert.read(JobGraph, response.graph)
