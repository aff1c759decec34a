"""The `AsyncClient` methods that call WorkerService."""

from datetime import timedelta

from tocsin import _convert
from tocsin._transport.retry import request_id_or_new
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.errors import NotFound
from tocsin.types import Host, WorkerInfo
from tocsin.v1 import worker_pb2


class WorkerCalls(ServiceCalls):
    """Listing and draining workers, and the roster of hosts."""

    async def list_workers(
        self, *, with_lost: bool = False, queue: str = "", gone: bool = False
    ) -> list[WorkerInfo]:
        """Returns the workers that are connected to the leader, sorted by ID.

        Args:
            with_lost: Include disconnected workers that still have leases.
            queue: Only the workers of this queue. The queues of a lost worker are not known.
            gone: Instead, return the last 10 workers of each queue that have left the present
                leader within 7 days.

        Example:
            >>> [worker.handlers for worker in client.list_workers()]
            [('report',)]
        """
        return (await self._list_fleet(with_lost=with_lost, queue=queue, gone=gone))[0]

    async def _list_fleet(
        self, *, with_lost: bool = False, queue: str = "", gone: bool = False
    ) -> tuple[list[WorkerInfo], bool]:
        """Returns the workers, and whether others may still be returning to a new leader."""
        workers, returning = list[WorkerInfo](), False
        request = worker_pb2.ListWorkersRequest(
            with_lost=with_lost, queue=queue, state="gone" if gone else "", page_size=PAGE_SIZE
        )
        async for page in self._pages(lambda s: s.workers.ListWorkers, request):
            workers.extend(_convert.read(WorkerInfo, each) for each in page.workers)
            returning |= page.returning
        return workers, returning

    async def list_hosts(self, queue: str = "") -> list[Host]:
        """Returns the roster of one queue or of all, sorted by name. It includes absent hosts.

        Example:
            >>> client.list_hosts()
            []
        """
        hosts: list[Host] = []
        request = worker_pb2.ListHostsRequest(queue=queue, page_size=PAGE_SIZE)
        async for page in self._pages(lambda s: s.workers.ListHosts, request):
            hosts.extend(_convert.read(Host, each) for each in page.hosts)
        return hosts

    async def remove_host(
        self, name: str, queue: str = "", *, request_id: str | None = None
    ) -> None:
        """Removes a host from the roster of one queue or of all. Runs that wait for it fail.

        Raises:
            NotFound: It is not in the roster.
            ApiError: One of its workers is still connected (HOST_CONNECTED).
        """
        request = worker_pb2.RemoveHostRequest(
            name=name, queue=queue, request_id=request_id_or_new(request_id)
        )
        await self._pool.call(lambda s: s.workers.RemoveHost, request, within=self.timeout)

    async def drain_worker(
        self,
        worker_id: str,
        *,
        instance_id: str = "",
        reason: str = "",
        deadline: timedelta | None = None,
        request_id: str | None = None,
    ) -> list[WorkerInfo]:
        """Asks a worker to take no more runs, finish its attempts and exit, as SIGTERM does.

        Args:
            worker_id: Drains every process with this ID.
            instance_id: Drains only this one of those processes.
            reason: A reason for the worker's log.
            deadline: Handlers still running after this long are stopped, and their attempts fail.
                If you drain twice, the earlier deadline applies. Default: no limit.

        Returns:
            The processes that confirmed the drain. The list is empty if an earlier try reached them
            and they have already exited.

        Raises:
            NotFound: No such worker is connected.
            Unavailable: The worker did not confirm (WORKER_SILENT). It is frozen or disconnected.
        """
        request = worker_pb2.DrainWorkerRequest(
            worker_id=worker_id,
            instance_id=instance_id,
            reason=reason,
            request_id=request_id_or_new(request_id),
        )
        if deadline is not None:
            request.deadline.FromTimedelta(deadline)
        try:
            response = await self._pool.call(
                lambda s: s.workers.DrainWorker, request, within=self.timeout
            )
        except NotFound as error:
            if error.may_have_taken_effect:
                return []
            raise
        return [_convert.read(WorkerInfo, worker) for worker in response.workers]
