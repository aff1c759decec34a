"""The `AsyncClient` methods that list problems and warnings, and reconcile runs."""

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from tocsin import _convert
from tocsin._transport.retry import request_id_or_new
from tocsin.client._base import ServiceCalls
from tocsin.client._names import to_parent
from tocsin.diagnostics import ProblemGroup, SetupWarning
from tocsin.errors import Unavailable
from tocsin.types import Reconciliation, UndoneWork
from tocsin.v1 import job_pb2

UNDONE_PAGE_SIZE = 1_000
SCAN_TRIES = 30  # the node waits two seconds for its scan in each

_Scanned = TypeVar("_Scanned", job_pb2.ListProblemsResponse, job_pb2.ListWarningsResponse)


class ProblemCalls(ServiceCalls):
    async def list_undone(
        self,
        parent: str = "",
        *,
        skip_quiet: bool = False,
        rows_per_job: int = 0,
        group_above: int = 0,
        stale_ok: bool = False,
    ) -> list[UndoneWork]:
        """Returns the work that is still undone, by job and then oldest first.

        This is `tocsin job list --undone`. A row leaves when its work succeeds or is dismissed.

        Args:
            parent: A namespace or a job. A bare name is a job only if the caller sees no job in a
                namespace of that name. `pay/` is always a namespace, which may be empty. Default:
                all that the caller may view.
            skip_quiet: Leave out the rows that need no attention.
            rows_per_job: Return only this many rows of each job, and as many of its quiet rows.
                At most 1,000. Default: all.
            group_above: If a job has more failed rows than this, return one row that counts them
                by cause. A row with more failed parts gets such counts too. At most 1,000.
                Default: group nothing.

        Raises:
            NotFound: The job does not exist, or a bare name is neither a job nor a namespace with
                jobs.

        Example:
            >>> client.list_undone("default")
            []
        """
        if parent and "/" not in parent and parent != "default":
            parent = await self._namespace_or_job(parent, stale_ok=stale_ok)
        request = job_pb2.ListUndoneRequest(
            parent=parent.removesuffix("/"),
            page_size=UNDONE_PAGE_SIZE,
            skip_quiet=skip_quiet,
            rows_per_job=rows_per_job,
            group_above=group_above,
            stale_ok=stale_ok,
        )
        pages = self._pages(lambda s: s.jobs.ListUndone, request)
        return [_convert.read(UndoneWork, work) async for page in pages for work in page.work]

    async def list_problems(
        self, parent: str = "", *, stale_ok: bool = False
    ) -> list[ProblemGroup]:
        """Returns the jobs that are undone, blocked or overdue, grouped by what to act on.

        There are up to 100 groups of each kind. Urgent ones come first, and among those the ones
        with the most jobs.

        Args:
            parent: A namespace. Default: all that the caller may view.

        Example:
            >>> queue = client.pause_queue("default")
            >>> [group.problem.message for group in client.list_problems()]
            ['queue default is paused']
        """
        request = job_pb2.ListProblemsRequest(parent=to_parent(parent), stale_ok=stale_ok)
        found: job_pb2.ListProblemsResponse = await _finished(
            lambda: self._pool.call(lambda s: s.jobs.ListProblems, request, within=self.timeout)
        )
        return [_convert.read(ProblemGroup, group) for group in found.groups]

    async def list_warnings(
        self, parent: str = "", *, kinds: Iterable[str] = (), stale_ok: bool = False
    ) -> list[SetupWarning]:
        """Returns up to 100 risky setups of each kind, such as jobs that depend on one host.

        Args:
            parent: A namespace. Default: all that the caller may view.
            kinds: Only these values of `SetupWarning.kind`. Default: all.

        Example:
            >>> client.list_warnings(kinds=["short_lease"])
            []
        """
        wanted = [kinds] if isinstance(kinds, str) else kinds
        request = job_pb2.ListWarningsRequest(
            parent=to_parent(parent), kinds=wanted, stale_ok=stale_ok
        )
        found: job_pb2.ListWarningsResponse = await _finished(
            lambda: self._pool.call(lambda s: s.jobs.ListWarnings, request, within=self.timeout)
        )
        return [_convert.read(SetupWarning, warning) for warning in found.warnings]

    async def reconcile_runs(
        self, parent: str, *, validate_only: bool = False, request_id: str | None = None
    ) -> Reconciliation:
        """Cancels the scheduled runs that only a bad definition created.

        This is `tocsin job reconcile`, a step between a rollback and the resume. Those times leave
        no undone work. It also updates the waiting runs that have kept an earlier definition. It
        cancels no triggered run.

        Args:
            parent: A namespace, as `pay` or `pay/`, or a job as `namespace/job`.
            validate_only: Return the plan without changing anything.

        Raises:
            NotFound: The job does not exist.

        Example:
            >>> client.reconcile_runs("default").jobs
            ()
        """
        request = job_pb2.ReconcileRunsRequest(
            parent=to_parent(parent),
            request_id=request_id_or_new(request_id),
            validate_only=validate_only,
        )
        while True:
            done = await self._pool.call(
                lambda s: s.jobs.ReconcileRuns, request, within=self.timeout
            )
            if not done.in_progress:
                return _convert.read(Reconciliation, done)


async def _finished(call: Callable[[], Awaitable[_Scanned]]) -> _Scanned:
    """Repeats a call until the node has finished its scan."""
    for tries_left in reversed(range(SCAN_TRIES)):
        found = await call()
        if found.HasField("scan_time") and not (found.outdated and tries_left):
            return found
    raise Unavailable("the node is still scanning its jobs; try again")
