"""The `AsyncClient` methods that call QueueService."""

from collections.abc import AsyncIterator
from datetime import datetime

from tocsin import _convert
from tocsin._convert.queue import from_queue
from tocsin._transport.retry import request_id_or_new
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.client._later import pause_end
from tocsin.types import Queue, QueueKind
from tocsin.v1 import queue_pb2


class QueueCalls(ServiceCalls):
    """Limits and pauses. `kind` selects whether a name is a queue or a namespace."""

    async def list_queues(
        self, kind: QueueKind | str = QueueKind.QUEUE, filter: str = "", *, stale_ok: bool = False
    ) -> AsyncIterator[Queue]:
        """Iterates over queues or namespaces by name.

        It includes those that have limits, are paused, are named by a job or are served by a
        worker.

        Args:
            filter: Space-separated terms that must all match: `paused=true` or `limited=true`.

        Example:
            >>> [(queue.name, queue.worker_count) for queue in client.list_queues()]
            [('default', 1)]
        """
        request = queue_pb2.ListQueuesRequest(
            kind=_convert.to_queue_kind(kind),
            filter=filter,
            page_size=PAGE_SIZE,
            stale_ok=stale_ok,
        )
        async for page in self._pages(lambda s: s.queues.ListQueues, request):
            for queue in page.queues:
                yield from_queue(queue)

    async def get_queue(
        self, name: str, kind: QueueKind | str = QueueKind.QUEUE, *, stale_ok: bool = False
    ) -> Queue:
        """Returns the limits and run counts of a queue or namespace, even if no job uses it."""
        request = queue_pb2.GetQueueRequest(
            kind=_convert.to_queue_kind(kind), name=name, stale_ok=stale_ok
        )
        response = await self._pool.call(lambda s: s.queues.GetQueue, request, within=self.timeout)
        return from_queue(response.queue)

    async def set_queue(
        self, queue: Queue, *, request_id: str | None = None, validate_only: bool = False
    ) -> Queue:
        """Replaces the limits of a queue or namespace, without changing its pause.

        Leased runs continue, even above a lowered limit.

        Raises:
            Conflict: `queue.etag` is not 0 and the queue has changed.

        Example:
            >>> mail = Queue(name="mail", max_concurrent_runs=4, rate_limit=RateLimit(10))
            >>> client.set_queue(mail).max_concurrent_runs
            4
        """
        request = queue_pb2.UpdateQueueRequest(
            queue=_convert.to_queue(queue),
            request_id=request_id_or_new(request_id),
            validate_only=validate_only,
        )
        response = await self._pool.call(
            lambda s: s.queues.UpdateQueue, request, within=self.timeout
        )
        return from_queue(response.queue)

    async def pause_queue(
        self,
        name: str,
        note: str = "",
        kind: QueueKind | str = QueueKind.QUEUE,
        *,
        until: datetime | None = None,
        silent: bool = False,
        team: bool = False,
        request_id: str | None = None,
    ) -> Queue:
        """Stops dispatching the runs of a queue or namespace.

        Leased runs continue, and jobs continue to fire.

        Args:
            until: When the pause ends by itself, in the next 366 days.
            silent: Send no notifications about its jobs during the pause, and afterwards only the
                problems that remain. Needs `until`.
            team: Set the team's pause of a namespace, which is independent of the admin's. This is
                implied unless the caller is an admin, and needs the role operator.

        Example:
            >>> client.pause_queue("mail", "provider outage").paused
            True
            >>> client.resume_queue("mail").paused
            False
        """
        request = queue_pb2.PauseQueueRequest(
            kind=_convert.to_queue_kind(kind),
            name=name,
            note=note,
            resume_time=pause_end(until),
            silent=silent,
            team=team,
            request_id=request_id_or_new(request_id),
        )
        await self._require_fields(request)
        response = await self._pool.call(
            lambda s: s.queues.PauseQueue, request, within=self.timeout
        )
        return from_queue(response.queue)

    async def resume_queue(
        self,
        name: str,
        kind: QueueKind | str = QueueKind.QUEUE,
        *,
        team: bool = False,
        force: bool = False,
        request_id: str | None = None,
    ) -> Queue:
        """Resumes dispatching the runs of a queue or namespace, in order and within its limits.

        A namespace stays paused until both the admin's pause and the team's have ended.

        Args:
            team: End the team's pause, not the admin's. Implied unless the caller is an admin.
            force: Resume a namespace without `reconcile_runs`, and so keep the runs and times that
                its jobs had before they were changed during the pause.

        Raises:
            FailedPrecondition: The namespace needs `reconcile_runs` first, or `force`.
        """
        request = queue_pb2.ResumeQueueRequest(
            require_reconciled=not force,
            kind=_convert.to_queue_kind(kind),
            name=name,
            team=team,
            request_id=request_id_or_new(request_id),
        )
        await self._require_fields(request)
        response = await self._pool.call(
            lambda s: s.queues.ResumeQueue, request, within=self.timeout
        )
        return from_queue(response.queue)

    async def delete_queue(
        self,
        name: str,
        kind: QueueKind | str = QueueKind.QUEUE,
        *,
        etag: int = 0,
        request_id: str | None = None,
    ) -> None:
        """Removes the limits and pause of a queue or namespace. Its jobs and runs are kept.

        Raises:
            NotFound: It has no limits and is not paused.
            Conflict: `etag` is not 0 and does not match.
        """
        request = queue_pb2.DeleteQueueRequest(
            kind=_convert.to_queue_kind(kind),
            name=name,
            etag=etag,
            request_id=request_id_or_new(request_id),
        )
        await self._pool.call(lambda s: s.queues.DeleteQueue, request, within=self.timeout)
