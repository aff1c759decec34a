"""`AsyncClient`: the connection pool plus the methods of each service.

Calls go to the leader. A failed call is retried with the same request id until it gets a response
or times out, which hides leader changes. The nodes validate requests; the client does not.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from tocsin._transport.channel import Pool, resolve
from tocsin.client._access import AccessCalls
from tocsin.client._calendars import CalendarCalls
from tocsin.client._cluster import ClusterCalls
from tocsin.client._fences import FenceCalls
from tocsin.client._jobs import JobCalls
from tocsin.client._logs import LogCalls
from tocsin.client._queues import QueueCalls
from tocsin.client._runs import RunCalls
from tocsin.client._trigger_stream import Triggers
from tocsin.client._workers import WorkerCalls

TIMEOUT = 10.0  # seconds for a call with all its tries

Endpoints = str | Path | Sequence[str] | None


class AsyncClient(
    JobCalls,
    RunCalls,
    LogCalls,
    CalendarCalls,
    QueueCalls,
    FenceCalls,
    WorkerCalls,
    ClusterCalls,
    AccessCalls,
):
    """A client for code that runs in an event loop; `async with` closes its connections.

    Args:
        endpoints: path of a cluster.yaml, or API addresses "host:port" (a list, or one text with
            commas); None: $TOCSIN_ENDPOINTS, else those of the credential file, else
            ./cluster.yaml. The test kit passes nodes.
        timeout: seconds for a call with all its tries.
        credentials: path of a secured cluster's credential file; None: $TOCSIN_CREDENTIALS.
            Changes to the file take effect within a second.

    Raises:
        ConfigError: the endpoints or credentials cannot be used.

    Every method raises an ApiError of the class that fits: what the node refused, or NoLeader,
    Unavailable, DeadlineExceeded or OutcomeUnknown when time is up. Changes take a `request_id`
    (1 to 64 of [A-Za-z0-9_-]); given the same one again within a day, a change is done once.
    """

    def __init__(
        self,
        endpoints: Endpoints | Pool = None,
        *,
        timeout: float = TIMEOUT,
        credentials: str | Path | None = None,
    ) -> None:
        self._pool = (
            endpoints if isinstance(endpoints, Pool) else Pool(resolve(endpoints, credentials))
        )
        self.timeout = timeout
        self._triggers = Triggers(self._pool)
        self._by_column = False  # whether the leader, when last heard of, read jobs so

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections; a later call opens new ones."""
        await self._triggers.close()
        await self._pool.close()

    @property
    def nodes(self) -> dict[str, str]:
        """API address by node id, as the endpoints name them and as leaders were learnt."""
        return dict(self._pool.nodes)
