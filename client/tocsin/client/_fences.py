"""The `AsyncClient` methods that call FenceService."""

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
        """Raises a resource's fence to an attempt's token. Call it just before writing.

        Use it for resources that cannot reject a lower token themselves. It narrows the window in
        which an older attempt can write, but cannot close it: the caller can freeze between this
        call and its write.

        Args:
            resource: A name that all writers of the resource use.
            run, token: The `run` and `fencing_token` of the handler's context.
            ttl: How long to keep the fence, 1 minute to 365 days. Default: 30 days.

        Raises:
            Fenced: The lease has ended, or a newer attempt or run has advanced the fence. Do not
                write.
            NotFound: The run no longer exists. Do not write.

        Example:
            >>> def publish(ctx: Context) -> None:
            ...     client.advance_fence("today.pdf", run=ctx.run, token=ctx.fencing_token)
            ...     bucket.put("today.pdf", render())
        """
        request = fence_pb2.AdvanceFenceRequest(resource=resource, run=run, fencing_token=token)
        if ttl is not None:
            request.ttl.CopyFrom(_convert.wire_duration(ttl))
        response = await self._pool.call(
            lambda s: s.fences.AdvanceFence, request, within=self.timeout
        )
        return _convert.read(Fence, response.fence)

    async def get_fence(self, resource: str, *, stale_ok: bool = False) -> Fence:
        """Returns a resource's fence. Its `highest_token` is 0 if there is none."""
        request = fence_pb2.GetFenceRequest(resource=resource, stale_ok=stale_ok)
        response = await self._pool.call(lambda s: s.fences.GetFence, request, within=self.timeout)
        return _convert.read(Fence, response.fence)
