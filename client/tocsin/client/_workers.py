"""The `AsyncClient` methods that call WorkerService."""

from __future__ import annotations

from datetime import timedelta

from tocsin import _convert
from tocsin._transport.retry import new_request_id
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.errors import NotFound
from tocsin.types import WorkerInfo
from tocsin.v1 import worker_pb2


class WorkerCalls(ServiceCalls):
    """Listing and draining workers."""

    async def list_workers(self, *, with_lost: bool = False) -> list[WorkerInfo]:
        """The workers that have a session with the leader, by id.

        Args:
            with_lost: also those that hold leases and have no session now.
        """
        workers: list[WorkerInfo] = []
        request = worker_pb2.ListWorkersRequest(with_lost=with_lost, page_size=PAGE_SIZE)
        while True:
            page = await self._pool.call(
                lambda s: s.workers.ListWorkers, request, within=self.timeout
            )
            workers.extend(map(_convert.from_worker, page.workers))
            if not page.next_page_token:
                return workers
            request.page_token = page.next_page_token

    async def drain_worker(
        self,
        worker_id: str,
        *,
        instance_id: str = "",
        reason: str = "",
        deadline: timedelta | None = None,
        request_id: str | None = None,
    ) -> list[WorkerInfo]:
        """Asks a worker to take nothing more, to finish what it has and to end, as SIGTERM does.

        Args:
            worker_id: all processes that go by it are meant.
            instance_id: one process among them.
            reason: for the worker's log.
            deadline: handlers that still run after this are stopped, and their attempts failed; of
                several calls the earliest one holds. None: as long as they need.

        Returns:
            The processes that have said that they drain. None if they had left before this could be
            told: an earlier try had reached them.

        Raises:
            NotFound: no such worker has a session.
            Unavailable: it does not say that it drains (WORKER_SILENT): it is frozen or cut off.
        """
        request = worker_pb2.DrainWorkerRequest(
            worker_id=worker_id,
            instance_id=instance_id,
            reason=reason,
            request_id=request_id or new_request_id(),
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
        return [_convert.from_worker(worker) for worker in response.workers]
