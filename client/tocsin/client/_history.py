"""The `AsyncClient` methods that read past definitions and counts from the archive."""

from collections.abc import AsyncIterator, Callable, Sequence
from datetime import datetime

from google.protobuf.message import Message

from tocsin import _convert
from tocsin._convert.job import from_job_change
from tocsin._convert.reader import read, read_optional
from tocsin._items import items
from tocsin._transport.retry import request_id_or_new
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.client._names import to_name, to_parent
from tocsin.types import ArchiveReach, Job, JobChange, Losses
from tocsin.v1 import job_pb2

COUNTED_AT_ONCE = 200  # names that share one time limit for the archive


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
            name: A job, or `namespace/` for all jobs of a namespace.
            on_reach: As for `list_runs`.

        Raises:
            NotFound: The job does not exist, and the archive has no record of it.
            FailedPrecondition: The `reason` is `ARCHIVE_OFF` or `ARCHIVE_UNAVAILABLE`.
        """
        request = job_pb2.ListJobChangesRequest(name=to_name(name), stale_ok=stale_ok)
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
            parent=to_parent(parent), time=_convert.timestamp(time), page_size=PAGE_SIZE
        )
        pages = self._pages(lambda s: s.jobs.ListJobsAsOf, request)
        return [_convert.from_job(job) async for page in pages for job in page.jobs]

    async def erase_history(
        self, namespace: str, *, validate_only: bool = False, request_id: str | None = None
    ) -> bool:
        """Erases the archived runs and definitions of a namespace that has no jobs. For admins.

        Returns:
            Whether the archive may have had any. With `validate_only`, nothing is erased.

        Raises:
            AlreadyExists: The namespace has a job.

        Example:
            >>> client.erase_history("billing")
            False
        """
        request = job_pb2.EraseHistoryRequest(
            parent=namespace, validate_only=validate_only, request_id=request_id_or_new(request_id)
        )
        response = await self._pool.call(
            lambda s: s.jobs.EraseHistory, request, within=self.timeout
        )
        return bool(response.has_history)

    async def count_losses(
        self,
        jobs: Sequence[str] = (),
        *,
        runs: Sequence[str] = (),
        keys: Sequence[str] = (),
        keep_archived_runs: bool = False,
    ) -> dict[str, Losses]:
        """Counts what would go with each job or run, by the given name. Changes nothing.

        Args:
            jobs: Jobs to delete. `namespace/` stands for all of its jobs.
            runs: Runs to cancel.
            keys: Count what `cancel_by_key` would cancel in the one job, instead of deleting it.
            keep_archived_runs: As for `delete_job`.

        Example:
            >>> run = client.trigger("report", delay="2h")
            >>> print(client.count_losses(["report"])["report"])
            1 future timer
        """
        namespaces: dict[str, dict[str, list[str]]] = {}
        implied = ""
        for slashes, names in ((1, items(jobs)), (2, items(runs))):
            for name in names:
                full = name
                if name.count("/") < slashes:
                    implied = implied or await self._own_namespace() or "default"
                    full = f"{implied}/{name}"
                namespace, _, own = full.partition("/")
                namespaces.setdefault(namespace, {}).setdefault(own, []).append(name)
        found: dict[str, Losses] = {}
        for namespace, given in namespaces.items():
            wanted = list(given)
            for start in range(0, len(wanted), COUNTED_AT_ONCE):
                request = job_pb2.CountLossesRequest(
                    parent=namespace,
                    relative_names=wanted[start : start + COUNTED_AT_ONCE],
                    keys=items(keys),
                    keep_archived_runs=keep_archived_runs,
                )
                response = await self._pool.call(
                    lambda s: s.jobs.CountLosses, request, within=self.timeout
                )
                for own, losses in zip(request.relative_names, response.losses, strict=True):
                    found |= dict.fromkeys(given[own], read(Losses, losses))
        return found


def report_reach(page: Message, on_reach: Callable[[ArchiveReach], None] | None) -> None:
    if on_reach is not None and (reach := read_optional(ArchiveReach, page, "reach")):
        on_reach(reach)
