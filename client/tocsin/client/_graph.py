"""The `AsyncClient` methods that read a job's graph and grid."""

from dataclasses import replace
from datetime import datetime

from tocsin import _convert
from tocsin._convert import timestamp
from tocsin.client._base import ServiceCalls
from tocsin.graph import GridRow, JobGraph, JobGrid
from tocsin.v1 import overview_pb2

GRID_PAGE_SIZE = 100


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

    async def job_grid(
        self,
        name: str,
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        *,
        period: str = "day",
        time_zone: str = "UTC",
        max_jobs: int = GRID_PAGE_SIZE,
        stale_ok: bool = False,
        with_archived: bool = False,
    ) -> JobGrid:
        """Returns the state of each job of a pipeline or namespace in each day or hour.

        Args:
            name: A job, for the jobs linked to it by `needs` and `after` that the caller may view,
                or a namespace followed by a slash.
            from_time, to_time: Instants in the first and the last of at most 168 columns. Default:
                30 days or 24 hours, up to now.
            period: `day` or `hour`.
            time_zone: The IANA zone in which the periods begin.
            max_jobs: How many jobs to return. A pipeline gives at most 100.
            with_archived: Let cells name archived runs.

        Raises:
            NotFound: The job does not exist.

        Example:
            >>> [(row.job, len(row.cells)) for row in client.job_grid("report").rows]
            [('default/report', 30)]
        """
        request = overview_pb2.GetJobGridRequest(
            name=name,
            period=period,
            time_zone=time_zone,
            stale_ok=stale_ok,
            with_archived=with_archived,
        )
        for field, time in ((request.from_time, from_time), (request.to_time, to_time)):
            if time is not None:
                field.CopyFrom(timestamp(time))
        rows: list[GridRow] = []
        while True:
            request.max_jobs = min(GRID_PAGE_SIZE, max_jobs - len(rows))
            response = await self._pool.call(
                lambda s: s.overview.GetJobGrid, request, within=self.timeout
            )
            page = _convert.read(JobGrid, response.grid)
            rows += page.rows
            if not response.next_page_token or len(rows) >= max_jobs:
                return replace(page, rows=tuple(rows))
            request.page_token = response.next_page_token
            request.to_time.CopyFrom(response.grid.column_time[-1])
            request.from_time.CopyFrom(response.grid.column_time[0])
