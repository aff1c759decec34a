"""The `AsyncClient` methods that call FenceService."""

from __future__ import annotations

from datetime import timedelta

from tocsin import _convert
from tocsin.client._base import ServiceCalls
from tocsin.types import Fence
from tocsin.v1 import fence_pb2


class FenceCalls(ServiceCalls):
    """Fences for resources that cannot check a token themselves."""

    async def advance_fence(
        self, resource: str, *, run: str, token: int, ttl: timedelta | None = None
    ) -> Fence:
        """Raises the fence of a resource to a run's token, just before writing to it.

        For targets that cannot refuse a lower token themselves. It narrows the window in which an
        older attempt can still write, and cannot close it: the caller may be frozen between this
        answer and its write.

        Args:
            run, token: of the attempt that calls, as its context has them.
            ttl: how long to remember; None: 30 days.

        Raises:
            Fenced: the lease is over, or a newer attempt or run was there before: do not write.
        """
        request = fence_pb2.AdvanceFenceRequest(resource=resource, run=run, fencing_token=token)
        if ttl is not None:
            request.ttl.CopyFrom(_convert.wire_duration(ttl))
        response = await self._pool.call(
            lambda s: s.fences.AdvanceFence, request, within=self.timeout
        )
        return _convert.from_fence(response.fence)

    async def get_fence(self, resource: str, *, stale_ok: bool = False) -> Fence:
        """The highest token that was shown for a resource; 0 if there is none."""
        request = fence_pb2.GetFenceRequest(resource=resource, stale_ok=stale_ok)
        response = await self._pool.call(lambda s: s.fences.GetFence, request, within=self.timeout)
        return _convert.from_fence(response.fence)
