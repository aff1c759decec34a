"""The `AsyncClient` methods that call UsageService."""

from collections.abc import AsyncIterator
from datetime import timedelta

from tocsin import _convert
from tocsin._convert.common import wire_duration
from tocsin.client._base import PAGE_SIZE, ServiceCalls
from tocsin.errors import InvalidArgument
from tocsin.schedule import duration
from tocsin.usage import NamespaceUsage, QueueDemand
from tocsin.v1 import usage_pb2

USAGE_PAGE_SIZE = 200  # each entry lists every resource


class UsageCalls(ServiceCalls):
    async def list_usage(
        self, query: str = "", *, stale_ok: bool = False
    ) -> AsyncIterator[NamespaceUsage]:
        """Iterates over the namespaces that the caller may view, those in trouble first.

        Args:
            query: Only namespaces whose name contains this text.

        Example:
            >>> [usage.name for usage in client.list_usage()]
            ['default']
        """
        request = usage_pb2.ListUsageRequest(
            query=query, page_size=USAGE_PAGE_SIZE, stale_ok=stale_ok
        )
        async for page in self._pages(lambda s: s.usage.ListUsage, request):
            for usage in page.namespaces:
                yield _convert.read(NamespaceUsage, usage)

    async def get_usage(self, namespace: str, *, stale_ok: bool = False) -> NamespaceUsage:
        """Returns the usage, limits and lateness of a namespace, even if it is unused.

        Example:
            >>> client.get_usage("default").by_name["jobs"].used
            1
        """
        request = usage_pb2.ListUsageRequest(
            parent=_required(namespace, "namespace"), stale_ok=stale_ok
        )
        page = await self._pool.call(lambda s: s.usage.ListUsage, request, within=self.timeout)
        return _convert.read(NamespaceUsage, page.namespaces[0])

    async def list_demand(
        self, *, lookahead: timedelta | str = "5m", stale_ok: bool = False
    ) -> AsyncIterator[QueueDemand]:
        """Iterates, by name, over the queues that have unfinished or upcoming runs.

        A monitor, or a worker of the queue, gets totals. A viewer gets its own namespaces' runs.

        Args:
            lookahead: 1 to 15 minutes. It extends to the end of a minute.
        """
        request = usage_pb2.ListDemandRequest(
            lookahead=wire_duration(duration(lookahead)), page_size=PAGE_SIZE, stale_ok=stale_ok
        )
        async for page in self._pages(lambda s: s.usage.ListDemand, request):
            for demand in page.queues:
                yield _convert.read(QueueDemand, demand)

    async def get_demand(
        self, queue: str, *, lookahead: timedelta | str = "5m", stale_ok: bool = False
    ) -> QueueDemand:
        """Returns the demand of one queue, even if it is idle. See `list_demand`.

        Example:
            >>> demand = client.get_demand("mail")
            >>> max(demand.ready_count + demand.running_count, demand.upcoming_peak_count)
            0
        """
        request = usage_pb2.ListDemandRequest(
            name=_required(queue, "queue"),
            lookahead=wire_duration(duration(lookahead)),
            stale_ok=stale_ok,
        )
        page = await self._pool.call(lambda s: s.usage.ListDemand, request, within=self.timeout)
        return _convert.read(QueueDemand, page.queues[0])


def _required(name: str, field: str) -> str:
    """The RPCs take an empty name to mean all."""
    if not name:
        raise InvalidArgument("expected a name", reason="FIELD_INVALID", field=field)
    return name
