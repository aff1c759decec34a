"""The `AsyncClient` methods that find runs by their trigger's key."""

from collections.abc import Iterable

from tocsin import _convert
from tocsin._convert.params import to_key, to_keys
from tocsin._transport.retry import request_id_or_new
from tocsin.client._base import ServiceCalls
from tocsin.client._names import to_name
from tocsin.types import Run
from tocsin.v1 import job_pb2


class KeyCalls(ServiceCalls):
    async def get_by_key(
        self, job: str, key: str | int, *, stale_ok: bool = False, with_archived: bool = True
    ) -> Run:
        """Returns the newest run that was triggered with a key. Needs the operator role.

        Args:
            with_archived: Look in the archive if the run is no longer in memory.

        Raises:
            NotFound: The job does not exist (`JOB_NOT_FOUND`), or the key has no run or its newest
                is no longer retained (`RUN_NOT_FOUND`).

        Example:
            >>> run = client.trigger("report", key="order-7", delay="2h")
            >>> print(client.get_by_key("report", "order-7").state)
            PENDING
        """
        request = job_pb2.GetByKeyRequest(
            name=to_name(job), key=to_key(key), stale_ok=stale_ok, with_archived=with_archived
        )
        found = await self._pool.call(lambda s: s.jobs.GetByKey, request, within=self.timeout)
        return _convert.from_run(found.run)

    async def cancel_by_key(
        self,
        job: str,
        keys: str | int | Iterable[str | int],
        reason: str = "",
        *,
        request_id: str | None = None,
    ) -> int:
        """Cancels all unfinished runs of a key, or of up to 1,000 keys, and returns how many.

        A waiting run ends immediately. A leased run ends when its worker has stopped it, and may
        still succeed. A key without an unfinished run is not an error.

        Raises:
            NotFound: The job does not exist.

        Example:
            >>> run = client.trigger("report", key="order-7", delay="2h")
            >>> client.cancel_by_key("report", "order-7"), client.cancel_by_key("report", "order-7")
            (1, 0)
        """
        request = job_pb2.CancelByKeyRequest(
            name=to_name(job),
            keys=to_keys(keys),
            reason=reason,
            request_id=request_id_or_new(request_id),
        )
        if not request.keys:
            return 0
        done = await self._pool.call(lambda s: s.jobs.CancelByKey, request, within=self.timeout)
        return done.cancelled_count
