"""The `AsyncClient` methods that find stalled work and reconcile runs."""

from __future__ import annotations

from tocsin import _convert
from tocsin._transport.retry import request_id_or_new
from tocsin.client._base import ServiceCalls
from tocsin.diagnostics import StallGroup
from tocsin.errors import Unavailable
from tocsin.types import Reconciliation, UndoneWork
from tocsin.v1 import job_pb2

UNDONE_PAGE_SIZE = 1_000
SCAN_TRIES = 30  # the node waits two seconds for its scan in each


class StallCalls(ServiceCalls):
    async def list_undone(
        self,
        parent: str = "",
        *,
        skip_quiet: bool = False,
        rows_per_job: int = 0,
        stale_ok: bool = False,
    ) -> list[UndoneWork]:
        """Returns the work that is still undone, by job and then oldest first.

        This is `tocsin job list --undone`. A row leaves when its work succeeds or is dismissed.

        Args:
            parent: A namespace, or a job as `namespace/job`. Default: all that the caller may view.
            skip_quiet: Leave out the rows that need no attention.
            rows_per_job: Return only this many rows of each job, and as many of its quiet rows.
                At most 1,000. Default: all.

        Raises:
            NotFound: The job does not exist.

        Example:
            >>> client.list_undone("default")
            []
        """
        request = job_pb2.ListUndoneRequest(
            parent=parent.removesuffix("/"),
            page_size=UNDONE_PAGE_SIZE,
            skip_quiet=skip_quiet,
            rows_per_job=rows_per_job,
            stale_ok=stale_ok,
        )
        pages = self._pages(lambda s: s.jobs.ListUndone, request)
        return [_convert.read(UndoneWork, work) async for page in pages for work in page.work]

    async def list_stalls(
        self,
        parent: str = "",
        *,
        stale_ok: bool = False,
        notifications: bool = False,
        undone: bool = False,
        short_leases: bool = False,
        ignored_shebangs: bool = False,
        script_warnings: bool = False,
        failing: bool = False,
        undone_work: bool = False,
        single_host: bool = False,
        outdated_defaults: bool = False,
    ) -> list[StallGroup]:
        """Returns up to 100 causes that keep work from starting, those with the most jobs first.

        Args:
            parent: A namespace. Default: all that the caller may view.
            notifications: Instead, list the failing jobs that no subscription watches, and the
                subscriptions whose deliveries fail or have no worker, or that leave out `blocked`.
            undone: Instead, list the jobs with an `unrepaired_count`, a `failed_run_count` or a
                `dropped_run_count`.
            short_leases: Instead, list the jobs that have run for 5 minutes or more and have a
                lease under 5 minutes. A brief outage of the cluster would stop their attempts.
            ignored_shebangs: Instead, list the shell jobs whose `#!` line is ignored.
            script_warnings: As `ignored_shebangs`, but also those with an unusable `#!` line or
                bash syntax under `/bin/sh`, and those that use their own location.
            failing: Instead, list the jobs that have an overdue run or an alert, or that have
                failed with no success or dismissal since.
            undone_work: Instead, list the jobs with an `undone_count`, and those with failures
                from before 0.9.0.
            single_host: Instead, list the scheduled jobs whose workers are all on one host, with a
                group for each host.
            outdated_defaults: Instead, list the jobs that have `Job.outdated_defaults`.

        Example:
            >>> queue = client.pause_queue("default")
            >>> [group.stall.message for group in client.list_stalls()]
            ['queue default is paused']
        """
        request = job_pb2.ListStallsRequest(
            parent=parent,
            stale_ok=stale_ok,
            notifications=notifications,
            undone=undone or undone_work,
            short_leases=short_leases,
            ignored_shebangs=ignored_shebangs or script_warnings,
            script_warnings=script_warnings,
            failing=failing,
            undone_work=undone_work,
            single_host=single_host,
            outdated_defaults=outdated_defaults,
        )
        for tries_left in reversed(range(SCAN_TRIES)):
            found = await self._pool.call(lambda s: s.jobs.ListStalls, request, within=self.timeout)
            if found.HasField("scan_time") and not (found.outdated and tries_left):
                return [_convert.read(StallGroup, group) for group in found.groups]
        raise Unavailable("the node is still looking for stalled jobs; try again")

    async def reconcile_runs(
        self, parent: str, *, validate_only: bool = False, request_id: str | None = None
    ) -> Reconciliation:
        """Cancels the scheduled runs that only a bad definition created.

        This is `tocsin job reconcile`, a step between a rollback and the resume. Those times leave
        no undone work. It also updates the waiting runs that have kept an earlier definition. It
        cancels no triggered run.

        Args:
            parent: A namespace, or a job as `namespace/job`.
            validate_only: Return the plan without changing anything.

        Raises:
            NotFound: The job does not exist.

        Example:
            >>> client.reconcile_runs("default").jobs
            ()
        """
        request = job_pb2.ReconcileRunsRequest(
            parent=parent, request_id=request_id_or_new(request_id), validate_only=validate_only
        )
        while True:
            done = await self._pool.call(
                lambda s: s.jobs.ReconcileRuns, request, within=self.timeout
            )
            if not done.in_progress:
                return _convert.read(Reconciliation, done)
