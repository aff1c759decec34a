"""The `AsyncClient` methods that read past definitions from the archive."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from datetime import datetime

from google.protobuf.message import Message

from tocsin import _convert
from tocsin._convert.job import from_job_change
from tocsin._convert.reader import read_optional
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.client._later import needing_release
from tocsin.client._names import to_name
from tocsin.types import ArchiveReach, Job, JobChange
from tocsin.v1 import job_pb2


class HistoryCalls(ServiceCalls):
    async def job_history(
        self,
        name: str,
        *,
        stale_ok: bool = False,
        on_reach: Callable[[ArchiveReach], None] | None = None,
    ) -> AsyncIterator[JobChange]:
        """Iterates over the changes to a job's definition, newest first, also if it was deleted.

        Args:
            on_reach: As for `list_runs`.

        Raises:
            NotFound: The job does not exist, and the archive has no record of it.
            FailedPrecondition: The `reason` is `ARCHIVE_OFF` or `ARCHIVE_UNAVAILABLE`.
        """
        request = job_pb2.ListJobChangesRequest(name=to_name(name), stale_ok=stale_ok)
        with needing_release("0.5.0", "show a job's history", ""):
            async for page in self._pages(lambda s: s.jobs.ListJobChanges, request):
                report_reach(page, on_reach)
                for change in page.changes:
                    yield from_job_change(change)

    async def jobs_as_of(self, parent: str, time: datetime) -> list[Job]:
        """Returns the definitions of the jobs that existed at a past time, sorted by name.

        Args:
            parent: A job as `namespace/job`, or a namespace.

        Raises:
            FailedPrecondition: The `reason` is `ARCHIVE_OFF`, `ARCHIVE_UNAVAILABLE`, or
                `ARCHIVE_INCOMPLETE` if the answer could be wrong or incomplete.
        """
        request = job_pb2.ListJobsAsOfRequest(
            parent=to_name(parent), time=_convert.timestamp(time), page_size=PAGE_SIZE
        )
        with needing_release("0.5.0", "read past definitions", ""):
            pages = self._pages(lambda s: s.jobs.ListJobsAsOf, request)
            return [_convert.from_job(job) async for page in pages for job in page.jobs]


def report_reach(page: Message, on_reach: Callable[[ArchiveReach], None] | None) -> None:
    if on_reach is not None and (reach := read_optional(ArchiveReach, page, "reach")):
        on_reach(reach)
