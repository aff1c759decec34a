"""The `AsyncClient` methods that find stalled work and move stranded runs."""

from __future__ import annotations

from tocsin import _convert
from tocsin._transport.retry import new_request_id
from tocsin.client._base import ServiceCalls
from tocsin.diagnostics import StallGroup
from tocsin.errors import Unavailable
from tocsin.v1 import job_pb2

UNHEARD_KINDS = ("unwatched", "delivery_failing", "no_sender")
SCAN_TRIES = 30  # the node waits two seconds for its scan in each


class StallCalls(ServiceCalls):
    async def list_stalls(
        self, parent: str = "", *, stale_ok: bool = False, notifications: bool = False
    ) -> list[StallGroup]:
        """Returns up to 100 causes that keep work from starting, those with the most jobs first.

        Args:
            parent: A namespace. Default: all that the caller may view.
            notifications: Instead, list the failing jobs that no subscription watches, and the
                subscriptions whose deliveries fail or have no worker.

        Example:
            >>> queue = client.pause_queue("default")
            >>> [group.stall.message for group in client.list_stalls()]
            ['queue default is paused']
        """
        request = job_pb2.ListStallsRequest(
            parent=parent, stale_ok=stale_ok, notifications=notifications
        )
        for _ in range(SCAN_TRIES):
            found = await self._pool.call(lambda s: s.jobs.ListStalls, request, within=self.timeout)
            if found.HasField("scan_time"):
                # An older leader ignores `notifications`, and returns its stalls.
                own = (g for g in found.groups if (g.stall.kind in UNHEARD_KINDS) == notifications)
                return [_convert.read(StallGroup, group) for group in own]
        raise Unavailable("the node is still looking for stalled jobs; try again")

    async def move_runs(self, name: str) -> int:
        """Moves waiting runs that have an earlier queue or handler to the job's current definition.

        Each keeps its name, its idempotency key and any payload of its trigger. As after
        `retry_runs`, it gets a full set of attempts and no start deadline. Its checkpoint is
        discarded.

        Returns:
            The number of runs that were moved.

        Raises:
            NotFound: The job does not exist.

        Example:
            >>> client.move_runs("report")
            0
        """
        count = 0
        while True:
            request = job_pb2.MoveRunsRequest(name=name, request_id=new_request_id())
            done = await self._pool.call(lambda s: s.jobs.MoveRuns, request, within=self.timeout)
            count += done.moved_count
            if not done.has_more:
                return count
